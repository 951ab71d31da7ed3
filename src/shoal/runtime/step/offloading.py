"""Applies the plan's offloading strategy to each local segment; see `shoal.memory`."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

from torch import Tensor, nn

from shoal import memory
from shoal.core.plan import BlockSpec, Segment
from shoal.core.state.storage import Home, LeanHome, OffloadedHome
from shoal.core.streaming import refusal
from shoal.core.world import Work, World
from shoal.devices.gpu import precision_on, working_dtype
from shoal.devices.torch_private import own_buffers
from shoal.job import Job
from shoal.memory import Keeper, LeanKeeper
from shoal.tensors.storage import is_base_weight


class OffloadManager:
    """Segments with the same strategy share a `Keeper`. Frozen parameters, and buckets that several segments hold,
    follow the first segment's strategy."""

    def __init__(self, world: World, job: Job, segments: Sequence[Segment]) -> None:
        def beside(fn: Callable[[], Any], label: str, lane: Any, nbytes: float) -> Callable[[], Any]:
            return world.beside(fn, Work(label, touched_bytes=nbytes, lane=lane))

        self._device = world.device
        self._working_dtype = working_dtype(world.device, precision_on(world.device, job.run.precision))
        keepers = dict[str, Keeper]()
        for segment in segments:
            if (problem := refusal(job, segment.memory, world.device.type)) is not None:
                raise problem
            if repr(segment.memory) not in keepers:
                keepers[repr(segment.memory)] = memory.make(segment.memory).keeper(world.device, job.base, beside)
        self._of = {segment.name: keepers[repr(segment.memory)] for segment in segments}
        self._of_block = {name: self._of[segment.name] for segment in reversed(segments) for name in segment.blocks}
        self._keepers = tuple(keepers.values())
        self._offloaded = [(keeper, keeper.place) for keeper in self._keepers if keeper.place is not None]
        self._names: dict[Keeper, set[str]] = {keeper: set() for keeper in self._keepers}

    @property
    def offloads(self) -> bool:
        """Whether the model's parameters are in offload storage between passes."""
        return bool(self._offloaded)

    @property
    def streams(self) -> bool:
        """Whether passes fetch parameters from there, and send gradients there."""
        return any(keeper.gradients is not None for keeper in self._keepers)

    @property
    def on_disk(self) -> bool:
        """Whether `building` puts large parameters into files, where they stay."""
        return self.offloads and self._device.type == "cpu"

    def building(self) -> AbstractContextManager[object]:
        """A context in which to build the model."""
        return self._offloaded[0][1].building() if self._offloaded else nullcontext()

    def place(self, tensor: Tensor) -> Tensor:
        """Move a newly read parameter to the device or offload it. `arrange` makes the final placement."""
        if not self._offloaded:
            return tensor.to(self._device)
        return self._offloaded[0][1].keep(tensor) if memory.is_large(tensor) else tensor

    def home(self, spec: BlockSpec) -> Home | None:
        """The storage of an offloaded bucket; None if it stays with its parameters."""
        keeper = self._keeper(spec)
        if isinstance(keeper, LeanKeeper):
            return LeanHome(keeper)
        if keeper.place is None or keeper.gradients is None:
            return None
        return OffloadedHome(keeper.place, keeper.gradients, keeper.note_writing)

    def arrange(self, model: nn.Module, specs: Sequence[BlockSpec]) -> None:
        """Move everything that is not offloaded to the device. Call it before the buckets are built."""
        for spec in specs:
            self._names[self._keeper(spec)].update(piece.name for piece in spec.slices)
        if self._offloaded:
            self._move_others(model)
        else:
            model.to(self._device)
        for keeper, names in self._names.items():
            keeper.take(model, names, self._working_dtype)

    def _move_others(self, model: nn.Module) -> None:
        """Offload the large frozen parameters too, and move all that is not offloaded to the device."""
        offloaded = set[str]().union(*(self._names[keeper] for keeper, _ in self._offloaded))
        (first, place) = self._offloaded[0]
        for name, p in model.named_parameters():
            if not p.requires_grad and memory.is_large(p):
                p.data = place.keep_for_transfers(p.data)
                self._names[first].add(name)
            elif name not in offloaded:
                p.data = p.data.to(self._device)
        for module in model.modules():
            for name, b in own_buffers(module).items():
                own_buffers(module)[name] = None if b is None else b.to(self._device)

    @contextmanager
    def present(self, model: nn.Module, kind: Hashable) -> Iterator[None]:
        """A context for computing with `model`, the trained one or a copy. See `Keeper.present`."""
        with ExitStack() as stack:
            for keeper in self._keepers:
                stack.enter_context(keeper.present(model, kind))
            yield

    def saving(self, segment: Segment, lasting: Iterable[Tensor]) -> AbstractContextManager[object]:
        """For a forward pass of `segment` whose backward pass is still to come. See `Keeper.saving`."""
        return self._of[segment.name].saving(lasting)

    def copies(self, model: nn.Module) -> dict[int, nn.Parameter]:
        """Copies of the streamed parameters of `model`, by the `id` of the parameter."""
        copies = {}
        for keeper, place in self._offloaded if self.streams else ():
            for name, p in model.named_parameters():
                if name in self._names[keeper] and not is_base_weight(p):  # those are shared
                    copies[id(p)] = nn.Parameter(place.copy(p.detach()), p.requires_grad)
        return copies

    def _keeper(self, spec: BlockSpec) -> Keeper:
        return self._of_block.get(spec.name, self._keepers[0])
