"""Chooses where and in which format a checkpoint's weights answer, and loads them there one tensor at a time."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor, nn

from shoal import memory
from shoal.core.tasks import load_task
from shoal.devices import hardware, heap
from shoal.devices.gpu import AUTOCAST
from shoal.devices.hardware import GpuInfo
from shoal.devices.torch_private import own_buffers
from shoal.errors import UserError
from shoal.inference.answer_memory import Layout, demand_of, resident_layout, streaming_layout
from shoal.job import AUTO, Job, published
from shoal.models import hugging_face, weight_files
from shoal.models.frozen.compact import half_matrices, in_float16
from shoal.tensors import placeholders
from shoal.utils import cgroups
from shoal.utils.text import size

USABLE = 0.8
"""The share of main memory that weights may take. The rest is for the cache and for other programs."""
_AMPLE = 0.25
"""Up to this share of the memory, a CPU widens frozen 16-bit weights once instead of for every token."""
_FROZEN = "model.adapt.frozen"


class Use(Enum):
    """What a model is loaded for. That decides what happens to weights that do not fit on the GPU."""

    CHAT = auto()
    """They are quantised to nf4 if they can be. What still does not fit is streamed."""
    EXACT_CHAT = auto()
    """They are streamed."""
    EVALUATION = auto()
    """They are streamed, with room for large batches."""
    MODULE = auto()
    """The model stays on the CPU, since the user's own code calls it."""

    @classmethod
    def chat(cls, *, exact: bool) -> Use:
        return cls.EXACT_CHAT if exact else cls.CHAT


class TooLarge(UserError):
    """The model fits on no device of this machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """Where a model answers.

    Args:
        job: with the format of the frozen weights.
        layout: None on the CPU.
        in_float16: it computes in float16, although the job does not name that.
        fits_twice: there is room for a second model of the same size.
        suits_all: it is the same for every `Use`.
        notice: tells the user; empty on a machine without a GPU.
    """

    job: Job
    layout: Layout | None = None
    in_float16: bool = False
    fits_twice: bool = False
    suits_all: bool = False
    notice: str = ""

    @property
    def device(self) -> torch.device:
        return torch.device("cpu") if self.layout is None else torch.device(self.layout.gpu.kind, self.layout.gpu.index)


def choose_placement(job: Job, build: Callable[[Job], nn.Module], use: Use) -> tuple[Placement, nn.Module]:
    """The placement of the job's model, and that model with its weights unread.

    Raises:
        TooLarge: there is none.
    """
    main_bytes = min(cgroups.memory_bytes(), heap.usable_bytes())
    gpus = [hardware.with_free_memory(gpu) for gpu in hardware.gpus() if gpu.float64 or job.run.precision != "float64"]
    gpu = max(gpus, key=lambda gpu: gpu.memory_bytes, default=None)
    job = _widened(job, _AMPLE * main_bytes) if gpu is None else job
    model = build(job)
    if gpu is not None and (found := _OnGpu(gpu, job, USABLE * main_bytes).choose(model, build, use)) is not None:
        return found
    needed = weight_files.nbytes([*model.parameters(), *model.buffers()])
    if needed > USABLE * main_bytes:
        beside = "" if gpu is None else f", and {size(gpu.memory_bytes)} free on its GPU"
        raise TooLarge(f"the model takes {size(needed)}, and this machine has {size(main_bytes)}{beside}")
    notice = ""
    if gpu is not None:
        problem = f"no GPU has room for {size(needed)} of weights, with {size(gpu.memory_bytes)} free"
        remedy = "close other programs on the GPU, or use `shoal export --gguf` with llama.cpp"
        notice = f"answering on the CPU: {problem}; {remedy}"
    return Placement(job=job, fits_twice=2 * needed <= USABLE * main_bytes, suits_all=not gpus, notice=notice), model


def _widened(job: Job, limit_bytes: float) -> Job:
    """`job` with frozen weights in float32, which gives the same results, if they take no more than `limit_bytes`."""
    if job.model.pretrained is None or job.model.adapt.frozen != "published":
        return job
    sources = hugging_face.sources_in(published.model_folder(job))
    if not 0 < sum(4 * torch.Size(source.shape).numel() for source in sources.values()) <= limit_bytes:
        return job
    return job.with_values({_FROZEN: "float32"})


class _OnGpu:
    """The placements of a job's model on one GPU.

    Args:
        main_bytes: the main memory that streamed weights may take.
    """

    def __init__(self, gpu: GpuInfo, job: Job, main_bytes: float) -> None:
        self._gpu = gpu
        self._job = job
        self._main_bytes = 0.0 if hardware.shares_host_memory(gpu.kind) else main_bytes
        self._in_float16 = job.run.precision == AUTO and gpu.float16 and not gpu.bfloat16 and load_task(job).generates

    def choose(
        self, model: nn.Module, build: Callable[[Job], nn.Module], use: Use
    ) -> tuple[Placement, nn.Module] | None:
        job = self._job
        exact = self._layout(model, use)
        if exact is not None and not exact.streamed:
            return self._placement(job, exact), model
        can_quantise = job.model.adapt.name != "none" and job.model.adapt.frozen != "nf4"
        if use is Use.CHAT and can_quantise:
            quantised_job = job.with_values({_FROZEN: "nf4"})
            quantised = build(quantised_job)
            if (layout := self._layout(quantised, use)) is not None:
                weights = f"{size(weight_files.nbytes(model.parameters()))} of weights"
                remedy = "--exact (exact=True in Python) streams them from main memory, which is slower"
                if exact is None:
                    remedy = "--exact would need more main memory, or the stages of a pool"
                return self._placement(quantised_job, layout, f" in nf4, since {weights} do not fit", remedy), quantised
        return None if exact is None else (self._placement(job, exact), model)

    def _layout(self, model: nn.Module, use: Use) -> Layout | None:
        demand = demand_of(model, self._gpu.kind, self._dtype())
        sequence = self._job.data.sequence
        if (layout := resident_layout(self._gpu, demand, sequence)) is not None or use is Use.MODULE:
            return layout
        spare_bytes = min(self._main_bytes, USABLE * cgroups.free_memory_bytes()) if use is Use.EVALUATION else 0.0
        layout = streaming_layout(self._gpu, demand, sequence, batches_within=spare_bytes)
        return layout if layout is not None and layout.streamed_bytes <= self._main_bytes else None

    def _dtype(self) -> torch.dtype:
        """That of matrix products."""
        precision = self._job.run.precision
        if precision == AUTO:
            precision = "float16" if self._in_float16 else "bfloat16" if self._gpu.bfloat16 else "float32"
        return AUTOCAST.get(precision, torch.float64 if precision == "float64" else torch.float32)

    def _placement(self, job: Job, layout: Layout, change: str = "", remedy: str = "") -> Placement:
        weights = layout.demand.weights
        parts = [f"answering on {self._gpu}{change}"]
        if layout.streamed:
            parts.append(f"{size(layout.streamed_bytes)} of {size(weights)} of weights stream from main memory")
        return Placement(
            job=job,
            layout=layout,
            in_float16=self._in_float16,
            fits_twice=not layout.streamed and weights <= _AMPLE * layout.working_bytes,
            suits_all=not (change or layout.streamed),
            notice="; ".join(filter(None, [*parts, remedy])),
        )


class Weights:
    """Loads models as `placement` says. Streamed weights use the `window` strategy of `shoal.memory`."""

    def __init__(self, placement: Placement) -> None:
        self._placement = placement
        self._device = placement.device
        self._streamed: Collection[str] = () if placement.layout is None else placement.layout.streamed
        self._keeper = memory.Keeper()
        if self._streamed:
            self._keeper = memory.make("window").keeper(self._device, placement.job.base, _at_once)
        self._taken: nn.Module | None = None

    def load(self, model: nn.Module) -> nn.Module:
        """Read the placeholders of `model`. Those for the GPU come first, while main memory is still empty."""
        parameters = dict(model.named_parameters())
        streamed = {parameters[name] for name in self._streamed}
        self._move(model, {*parameters.values()} - streamed, lambda tensor: tensor.to(self._device))
        if (place := self._keeper.place) is None:
            return model.to(self._device).eval()
        self._move(model, streamed, place.keep_for_transfers)
        for module in model.modules():
            buffers = own_buffers(module)
            buffers.update({name: each.to(self._device) for name, each in buffers.items() if each is not None})
        return model.eval()

    def _move(self, model: nn.Module, parameters: Collection[Tensor], place: Callable[[Tensor], Tensor]) -> None:
        halves = {*half_matrices([model])} if self._placement.in_float16 else ()

        def moved(parameter: nn.Parameter) -> nn.Parameter:
            if parameter not in parameters:
                return parameter
            values = placeholders.values(parameter)
            if parameter in halves:
                values = in_float16(values)
            if placeholders.is_placeholder(parameter):
                return nn.Parameter(place(values), parameter.requires_grad)
            if parameter in halves or self._streamed:  # otherwise `Module.to` moves it, which suits all tensor types
                parameter.data = place(values)
            return parameter

        placeholders.replace(model, moved)

    @contextmanager
    def present(self, model: nn.Module) -> Iterator[None]:
        """The context in which a loaded `model` can compute."""
        if self._streamed and model is not self._taken:
            self._keeper.take(model, self._streamed)
        self._taken = None  # a pass that fails may leave a page of the window unfilled
        with self._keeper.present(model, "answer") if self._streamed else nullcontext():
            yield
        self._taken = model


def _at_once(transfer: Callable[[], Any], label: str, lane: str, nbytes: float) -> Callable[[], Any]:
    """A pass for one token of each answer computes so briefly that overlapping its transfers would gain little."""
    result = transfer()
    return lambda: result
