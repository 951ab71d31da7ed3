"""A model's FLOPs per sample, its memory, and the order in which its gradients become ready.

They are measured in one trial forward and backward pass, with torch's FLOP formulas. The world converts FLOPs to
seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from shoal.core.graph import fake_tensors
from shoal.core.graph.counting import FlopCount, distinct_bytes, is_product, tensors_in, touches_memory
from shoal.core.graph.live_bytes import LiveBytes
from shoal.core.graph.loss import Loss, total_and_weight
from shoal.core.graph.modules.recomputing import recomputing
from shoal.core.graph.modules.shortening import Run, extrapolated
from shoal.core.graph.opgraph import Op, OpGraph, Value, group
from shoal.devices.torch_private import own_parameters, sparse_count, storage_id, tree_leaves
from shoal.errors import UserError
from shoal.memory import WORKING_DTYPE
from shoal.tensors.copies import unchanged

WHOLE = "all"
"""The name of the whole model as one operator."""
MAPPED_BYTES = 32 * 2**20
"""From this size on, the C library allocates with ``mmap`` and returns freed memory to the system."""
_SPARSE = ("gather", "scatter_")
_UNREAD = ("embedding", "copy_", "_like", "new_zeros", "new_ones", "new_full", "zero_", "fill_")


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """FLOPs per sample, and the names of trainable parameters in the order their gradients become ready.

    Parameters that the trial pass did not use come last, in the model's order. `pass_bytes` is the peak memory of a
    pass over a micro-batch, without parameters, gradients and buffers. `large_bytes` is the peak of the temporaries
    that were counted separately. `mapped_share` is the fraction of `pass_bytes` in tensors of at least `MAPPED_BYTES`.

    Operators other than matrix products touch `weight_traffic` bytes per pass in tensors of a parameter's shape, and
    `sample_traffic` bytes per sample in others.
    """

    forward_flops: float
    backward_flops: float
    ready_order: tuple[str, ...]
    pass_bytes: float
    large_bytes: float = 0.0
    mapped_share: float = 0.0
    weight_traffic: float = 0.0
    sample_traffic: float = 0.0


def profile(
    model: nn.Module,
    loss: Loss,
    batch: tuple[Tensor, ...],
    *,
    micro: int | None = None,
    precision: AbstractContextManager[object] | None = None,
    most_flops: float = math.inf,
    largest: int = 0,
    saved_below: bool = False,
    recompute: bool = False,
    shorten: bool = False,
    large_apart: bool = False,
    skips_masked: bool = False,
    cast: Collection[str] = (),
) -> Profile:
    """Run one forward and backward of `model` on `batch` (first dimension: samples) and leave it as it was.

    Args:
        micro: the micro-batch size to which `pass_bytes` is scaled; None: the size of `batch`.
        precision: entered for the forward pass.
        largest: the largest token id in the data, which the embedding tables must cover.
        recompute: apply activation checkpointing to the repeated layers.
        saved_below: count saved activations as offloaded until the backward pass needs them.
        shorten: on fake tensors, run only a few of the identical layers and extrapolate.
        large_apart: count temporaries in the shape of a large parameter separately, as the allocator pools them.
        skips_masked: as for `FlopCount`.
        cast: the parameters that have working copies in 16 bits; see `shoal.memory.lean`.
        most_flops: a longer pass raises `TooLarge`, unless it runs on fake tensors.

    Raises:
        UserError: the loss has no gradient, an embedding table is too small, or nothing is trainable.
    """
    random_state = torch.get_rng_state()
    run = partial(
        _pass,
        model,
        loss,
        micro=micro,
        precision=precision or nullcontext(),
        largest=largest,
        saved_below=saved_below,
        recompute=recompute,
        large_apart=large_apart,
        skips_masked=skips_masked,
        most_flops=math.inf if fake_tensors.has_fake_parameters(model) else most_flops,
    )
    run = partial(_with_working_copies, model, cast, run)
    try:
        if not fake_tensors.has_fake_parameters(model):
            with unchanged(model):
                return run(batch)
        with fake_tensors.mode_of(model):  # fake tensors need no restoring
            batch = fake_tensors.like(batch, model)
            estimate = extrapolated(model, partial(run, batch), periodic=True) if shorten else None
            return estimate or run(batch)
    finally:
        torch.set_rng_state(random_state)


def _with_working_copies(model: nn.Module, cast: Collection[str], run: Callable[..., Profile], *args: Any) -> Profile:
    """``run(*args)`` while those parameters of `model` that are named in `cast` have 16 bits."""
    with ExitStack() as stack:
        for name, exact in [*model.named_parameters()]:
            if name in cast:
                path, _, leaf = name.rpartition(".")
                table = own_parameters(model.get_submodule(path))
                table[leaf] = working = nn.Parameter(exact.detach().to(WORKING_DTYPE))
                working.grad_dtype = None
                stack.callback(table.__setitem__, leaf, exact)
        return run(*args)


def _pass(
    model: nn.Module,
    loss: Loss,
    batch: tuple[Tensor, ...],
    shortened: Run | None = None,
    *,
    micro: int | None,
    precision: AbstractContextManager[object],
    largest: int,
    saved_below: bool,
    recompute: bool,
    large_apart: bool,
    skips_masked: bool,
    most_flops: float,
) -> Profile:
    trainable = {name: p for name, p in model.named_parameters() if p.requires_grad}
    if not trainable:
        raise UserError("the model has no trainable parameter", key="model.factory", hint="leave requires_grad on")
    # They are preallocated in training.
    gradients = [torch.zeros_like(p, dtype=p.grad_dtype or torch.float32) for p in trainable.values()]
    for p, gradient in zip(trainable.values(), gradients, strict=True):
        p.grad = gradient
    samples = max(1, batch[0].shape[0])
    scale = (micro or samples) / samples
    meter = _Meter(
        model,
        [*batch, *gradients],
        scale=scale,
        large_apart=large_apart,
        most_flops=most_flops,
        skips_masked=skips_masked,
    )
    order: list[str] = []
    try:
        with ExitStack() as hooks, _tables_of_at_least(largest, model, batch), meter:
            for name, p in trainable.items():
                hooks.enter_context(p.register_post_accumulate_grad_hook(lambda _, name=name: order.append(name)))
            if shortened is not None:
                for block in map(model.get_submodule, shortened.kept[-2 * shortened.period :: shortened.period]):
                    hooks.enter_context(block.register_forward_pre_hook(meter.mark_block, with_kwargs=True))
            checkpointing = recomputing(model) if recompute else nullcontext()
            offloading = meter.without_saved() if saved_below else nullcontext()
            with precision, checkpointing, offloading:
                total, _ = total_and_weight(loss, model, batch)
            forward_flops = meter.flops
            total.backward()
    except UserError:
        raise
    except Exception as error:
        first_line = str(error).partition("\n")[0]
        hint = "check that the model, loss and data are compatible; `shoal --debug` shows the traceback"
        raise UserError(
            f"a pass on the job's data fails: {type(error).__name__}: {first_line}", key="model", hint=hint
        ) from error
    least = 2.0 * sum(p.numel() for p in trainable.values())  # models of elementwise operations count as zero
    used = set(order)
    measured = Profile(
        forward_flops=max(forward_flops / samples, least),
        backward_flops=max((meter.flops - forward_flops) / samples, 2 * least),
        ready_order=(*order, *(name for name in trainable if name not in used)),
        pass_bytes=meter.peak,
        large_bytes=meter.peak_large,
        mapped_share=meter.mapped_at_peak / (meter.peak or 1.0),
        weight_traffic=meter.weight_traffic,
        sample_traffic=meter.sample_traffic / samples,
    )
    return measured if shortened is None else _extended(measured, shortened, meter.marks, samples)


class _Mark(NamedTuple):
    """A meter's readings at the input of a block. `recent_peak` is the peak since the previous mark."""

    flops: float
    held: float
    large: float
    recent_peak: float
    weight_traffic: float
    sample_traffic: float


class _Meter(FlopCount):
    """Counts the FLOPs and the peak memory of a pass, for a batch that is `scale` times as large.

    Attributes:
        peak_large: with `large_apart`, the peak of the large parameter-shaped tensors, which `peak` then omits.
        mapped_at_peak: the part of `peak` in tensors of at least `MAPPED_BYTES`.
    """

    def __init__(
        self,
        model: nn.Module,
        lasting: Iterable[Tensor],
        *,
        scale: float,
        large_apart: bool,
        most_flops: float,
        skips_masked: bool = False,
    ) -> None:
        super().__init__(most_flops, skips_masked=skips_masked)
        self.peak = self.peak_large = self.mapped_at_peak = self._recent_peak = 0.0
        self.weight_traffic = 0.0
        self.sample_traffic = 0.0
        self.marks: list[_Mark] = []
        self._live = LiveBytes(model, lasting, large_bytes=MAPPED_BYTES, scale=scale)
        self._scale = scale
        self._large_apart = large_apart
        self._offloading = False

    @property
    def _large(self) -> float:
        return float(self._live.fixed.large) if self._large_apart else 0.0

    @property
    def _held(self) -> float:
        return self._scale * self._live.growing.total + self._live.fixed.total - self._large

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = super().__torch_dispatch__(func, types, args, kwargs)
        if self._offloading or func.namespace == "prim":
            return out
        for tensor in tensors_in(out):
            self._live.allocate(tensor)
        if touches_memory(func) and not is_product(func):
            self._count_traffic(func, args, out)
        if self._held > self.peak:
            self.peak = self._held
            self.mapped_at_peak = self._scale * self._live.growing.large + self._live.fixed.large - self._large
        self.peak_large = max(self.peak_large, self._large)
        self._recent_peak = max(self._recent_peak, self._held)
        return out

    def _count_traffic(self, func: Any, args: Sequence[Any], out: Any) -> None:
        """A lookup reads only a part of its table, and a copy or a new tensor nothing of its first argument."""
        if func.overloadpacket.__name__.startswith(_SPARSE):
            return
        is_unread = func.overloadpacket.__name__.endswith(_UNREAD)
        for tensor in tensors_in((args[is_unread:], out)):
            if self._live.is_fixed(tensor):
                self.weight_traffic += distinct_bytes(tensor)
            else:
                self.sample_traffic += distinct_bytes(tensor)

    def without_saved(self) -> AbstractContextManager[None]:
        """Do not count tensors that autograd saves in this context until the backward pass unpacks them."""

        def offload(tensor: Tensor) -> Tensor:
            self._offloading = True
            try:
                return tensor.detach().clone() if self._live.is_temporary(tensor) else tensor
            finally:
                self._offloading = False

        def restore(saved: Tensor) -> Tensor:
            return saved.clone() if self._live.is_temporary(saved) else saved

        return torch.autograd.graph.saved_tensors_hooks(offload, restore)

    def mark_block(self, block: nn.Module, args: Any, kwargs: Any) -> None:
        """A forward pre-hook that adds a mark now, and another when the block's input gets its gradient."""
        self._mark()
        inputs = [x for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor) and x.requires_grad]
        if inputs:
            inputs[0].register_hook(lambda _: self._mark())

    def _mark(self) -> None:
        traffic = self.weight_traffic, self.sample_traffic
        self.marks.append(_Mark(self.flops, self._held, self._large, self._recent_peak, *traffic))
        self._recent_peak = self._held


def _extended(short: Profile, run: Run, marks: Sequence[_Mark], samples: int) -> Profile:
    """The whole model's profile, as if the removed blocks ran before the last kept period.

    Each period costs as much as the last but one that was kept, which ran between two `marks` in each direction.

    Raises:
        UserError: the blocks did not run once in each direction.
    """
    if len(marks) != 4:
        raise UserError("its repeated layers are not interchangeable", key="model")
    forward_start, forward_end, backward_start, backward_end = marks
    count = len(run.removed) // run.period
    order = short.ready_order
    position = next((k for k, name in enumerate(order) if name.startswith(f"{run.kept[-1]}.")), 0)
    alike = zip(reversed(run.removed), cycle(run.kept[: -run.period - 1 : -1]))
    removed = [path + name.removeprefix(like) for path, like in alike for name in order if name.startswith(f"{like}.")]
    spans = (forward_start, forward_end), (backward_start, backward_end)
    weight_traffic = sum(end.weight_traffic - start.weight_traffic for start, end in spans)
    sample_traffic = sum(end.sample_traffic - start.sample_traffic for start, end in spans)
    return replace(
        short,
        weight_traffic=short.weight_traffic + count * weight_traffic,
        sample_traffic=short.sample_traffic + count * sample_traffic / samples,
        forward_flops=short.forward_flops + count * (forward_end.flops - forward_start.flops) / samples,
        backward_flops=short.backward_flops + count * (backward_end.flops - backward_start.flops) / samples,
        ready_order=(*order[:position], *removed, *order[position:]),
        pass_bytes=max(short.pass_bytes, backward_start.recent_peak + count * (forward_end.held - forward_start.held)),
        large_bytes=short.large_bytes + count * (forward_end.large - forward_start.large),
    )


def as_graph(model: nn.Module, seen: Profile, *, share: float = 1.0, elsewhere: int = 0) -> OpGraph:
    """The model and its loss as one operator, for planners that cut nothing.

    Args:
        share: the measured fraction of the device's FLOP/s that the model reaches.
        elsewhere: the number of trainable parameters that other devices hold.
    """
    parameters = list(model.parameters())
    spared = elsewhere * parameters[0].element_size()
    op = Op(
        name=WHOLE,
        kind="loss",
        value=Value(per_sample=0.0, fixed=1.0),
        parameters=seen.ready_order,
        forward_flops=seen.forward_flops / share,
        backward_flops=seen.backward_flops / share,
        parameter_numel=sum(p.numel() for p in parameters) - elsewhere,
        parameter_bytes=sum(p.nbytes for p in parameters) - spared,
        trainable_numel=sum(p.numel() for p in parameters if p.requires_grad) - elsewhere,
        buffer_bytes=sum(map(_nbytes, model.buffers())),
        saved_fixed_bytes=seen.pass_bytes,
        largest_bytes=round(seen.large_bytes),
    )
    return OpGraph(ops=(op,), loss=op.name, weight=op.name, layers=(group([op], op.name),))


def check_tables(rows: Mapping[str, int], largest: int) -> None:
    """Raise a `UserError` if an embedding table (name → `rows`) has no row for the data's `largest` token id."""
    for name, count in rows.items():
        if count <= largest:
            problem = f"the data has token ids up to {largest}, and the model's {name} has {count} rows"
            hint = "make it larger; a factory's parameter called vocab is filled in where the job does not set it"
            raise UserError(problem, key="model.args", hint=hint)


@contextmanager
def _tables_of_at_least(largest: int, model: nn.Module, batch: tuple[Tensor, ...]) -> Iterator[None]:
    """Apply `check_tables` to every embedding that looks up the batch's ids; `largest` may be in a later batch."""
    ids = {storage_id(t.untyped_storage()) for t in batch[:1] if t.layout == torch.strided}  # not the positions

    def check(name: str, table: nn.Embedding, args: tuple[Any, ...]) -> None:
        if any(
            isinstance(x, Tensor) and x.layout == torch.strided and storage_id(x.untyped_storage()) in ids for x in args
        ):
            check_tables({name: table.num_embeddings}, largest)

    with ExitStack() as hooks:
        for name, module in model.named_modules():
            if isinstance(module, nn.Embedding) and module.num_embeddings <= largest:
                hooks.enter_context(module.register_forward_pre_hook(partial(check, name)))
        yield


def _nbytes(x: Tensor) -> int:
    """Bytes of `x`; for a sparse tensor, its values and two indices for each."""
    return sparse_count(x) * (x.element_size() + 16) if "sparse" in str(x.layout) else x.nbytes
