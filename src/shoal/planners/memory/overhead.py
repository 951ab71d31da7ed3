"""The memory that a worker needs in addition to the tensors of its model and its passes.

The figures are constants, so that every host computes the same plan. ``benchmarks/plan_accuracy.py`` checks those of
CPUs against real processes; those of GPUs are assumptions.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import nn

from shoal import mixing
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.job import Job, published
from shoal.tensors.storage import is_base_weight

MINIATURE = 16_000_000
"""A model with fewer parameters is a scale model, often planned for devices of a few MB: only its tensors count."""

TORCH_BYTES = 300e6
"""Private memory of a worker process: Python, torch with the buffers of its kernels, Shoal and the data."""
TRANSFORMERS_BYTES = 100e6
"""What transformers, peft and a tokenizer add."""
KERNEL_BYTES = 50e6
"""What Numba adds to a CPU worker that compresses gradients."""
CONTEXT_BYTES = 600e6
"""On a GPU: the CUDA context, loaded kernels and the workspaces of cuBLAS."""
DRIVER_BYTES = 700e6
"""What the GPU's libraries add to a worker's main memory."""
CPU_SLACK, GPU_SLACK = 0.4, 0.15
"""Freed memory that an allocator keeps and cannot reuse, as a fraction of the activations. The C library's heap has a
hole wherever a temporary lay between two saved tensors; a worker returns what exceeds this to the system."""
WHOLE_CPU_SLACK = 0.7
"""The same for an uncut model, as a fraction of the activations on the heap. This covers nearly all holes: returning
them costs page faults in every step, which is worthwhile only for pipeline stages, where memory is short."""
MESSAGE_COPIES = 2
"""Message buffers of a tied weight on its owner: the arriving gradient and the previous step's. A borrower has one
fewer, since it computes with the message itself."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Overhead:
    """Memory that a worker needs in addition to its tensors.

    Args:
        process_bytes: main memory of each worker.
        context_bytes, driver_bytes: for a GPU worker, on the GPU and in main memory.
        slack: allocator fragmentation, as a fraction of the activations.
        reading_bytes: main memory to stage the largest tensor for a GPU.
        loading_bytes: on a CPU, for the largest tensor that is converted or quantised during loading. A GPU's are
            converted in main memory, as a part of `reading_bytes`.
        message_copies: buffers of a trainable tied weight on the device that owns it.
        evaluation_bytes: per trainable element, for the averaged model if replicas differ.
        summing_bytes: per trainable element, for other replicas' gradients, which may all arrive before being added.
        cache_bytes: the key-value cache of all layers, for a task that generates.
    """

    process_bytes: float = 0.0
    context_bytes: float = 0.0
    driver_bytes: float = 0.0
    slack: float = 0.0
    reading_bytes: float = 0.0
    loading_bytes: float = 0.0
    message_copies: int = 0
    evaluation_bytes: float = 0.0
    summing_bytes: float = 0.0
    cache_bytes: float = 0.0

    @property
    def borrowed_copies(self) -> int:
        """Copies of a trainable tied weight on a borrower: value, gradient, gradient increment and messages."""
        return 3 + max(0, self.message_copies - 1)

    def on_device(self, kind: str) -> float:
        """Overhead in the memory of a device of this kind."""
        return self.process_bytes if kind == "cpu" else self.context_bytes

    @property
    def beside_gpu(self) -> float:
        """Bytes of main memory for a worker on a GPU."""
        return self.process_bytes + self.driver_bytes + self.reading_bytes + self.loading_bytes


def is_miniature(model: nn.Module) -> bool:
    return sum(p.numel() for p in model.parameters()) < MINIATURE


def compresses_gradients(job: Job) -> bool:
    return any(getattr(part.options.get("mixing"), "codec", "none") != "none" for part in job.by_mixing)


def overhead_of(job: Job, cluster: Cluster, model: nn.Module, mapped_share: float | None = None) -> Overhead:
    """The overhead of the workers that train `model`.

    Args:
        mapped_share: for an uncut model; see `shoal.core.costs.Profile`.
    """
    if is_miniature(model):
        return Overhead()
    item = float(loading.DTYPES[job.run.precision].itemsize)
    traits = [mixing.traits_of(part.mixing.name, part.options.get("mixing")) for part in job.by_mixing]
    cpu_slack = CPU_SLACK if mapped_share is None else max(GPU_SLACK, WHOLE_CPU_SLACK * (1.0 - mapped_share))
    kernels = KERNEL_BYTES if compresses_gradients(job) else 0.0
    reading_bytes = max(p.numel() * p.element_size() for p in model.parameters())
    has_cpus = any(device.kind == "cpu" for device in cluster.devices)
    return Overhead(
        process_bytes=TORCH_BYTES + (TRANSFORMERS_BYTES if job.model.uses_transformers else 0.0) + kernels,
        context_bytes=CONTEXT_BYTES,
        driver_bytes=DRIVER_BYTES,
        slack=cpu_slack if has_cpus else GPU_SLACK,
        reading_bytes=reading_bytes if has_cpus else reading_bytes + _original_bytes(job, model, _saved_itemsize(job)),
        loading_bytes=_original_bytes(job, model, 4) if has_cpus else 0.0,
        message_copies=MESSAGE_COPIES,
        evaluation_bytes=0.0 if all(each.replicas_equal and not each.asynchronous for each in traits) else item,
        summing_bytes=item if any(each.agrees for each in traits) else 0.0,
    )


def _saved_itemsize(job: Job) -> int:
    """The bytes of one weight in the model's files."""
    config = {} if job.model.pretrained is None else published.configuration(job)
    return 2 if (config.get("dtype") or config.get("torch_dtype")) in ("bfloat16", "float16") else 4


def _original_bytes(job: Job, model: nn.Module, item: int) -> float:
    """The size of the largest tensor that is converted during loading, if it has `item` bytes per weight before."""
    kind = job.model.adapt.frozen
    if kind in ("published", "float32"):
        return 0.0
    converted = (p for p in model.parameters() if is_base_weight(p) and p.element_size() < item)
    packed = 2 if kind == "nf4" else 1  # weights in a byte of codes
    return max((item * p.numel() * (packed if p.element_size() == 1 else 1) for p in converted), default=0.0)
