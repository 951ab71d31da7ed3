"""The memory that a worker needs in addition to its tensors.

The figures are constants, so that every host computes the same plan. ``benchmarks/plan_accuracy.py`` checks those of
CPUs against real processes.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import nn

from shoal.job import Job

MINIATURE = 16_000_000
"""A model with fewer parameters is a scale model, often planned for devices of a few MB: only its tensors count."""

TORCH_BYTES = 280e6
"""Private memory of a worker process: Python, torch, Shoal and its message buffers."""
TRANSFORMERS_BYTES = 100e6
"""What transformers, peft and a tokenizer add."""
CONTEXT_BYTES = 600e6
"""On a GPU: the CUDA context, loaded kernels and the workspaces of cuBLAS."""
DRIVER_BYTES = 700e6
"""What the GPU's libraries add to a worker's main memory."""
SLACK = 0.1
"""Memory that an allocator holds but cannot reuse, as a fraction of the activations."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Overhead:
    """Args:
    process_bytes: main memory of each worker.
    context_bytes, driver_bytes: for a worker on a GPU: on that device, and more in main memory.
    slack: allocator fragmentation, as a fraction of the activations.
    """

    process_bytes: float = 0.0
    context_bytes: float = 0.0
    driver_bytes: float = 0.0
    slack: float = 0.0

    def on_device(self, kind: str) -> float:
        """Bytes of the memory of a device of this kind."""
        return self.process_bytes if kind == "cpu" else self.context_bytes

    @property
    def beside_gpu(self) -> float:
        """Bytes of main memory for a worker on a GPU."""
        return self.process_bytes + self.driver_bytes


def overhead_of(job: Job, model: nn.Module) -> Overhead:
    """The overhead of the workers that train `model`."""
    if sum(p.numel() for p in model.parameters()) < MINIATURE:
        return Overhead()
    libraries = TRANSFORMERS_BYTES if job.model.pretrained is not None else 0.0
    return Overhead(
        process_bytes=TORCH_BYTES + libraries, context_bytes=CONTEXT_BYTES, driver_bytes=DRIVER_BYTES, slack=SLACK
    )
