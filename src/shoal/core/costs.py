"""A model's FLOPs per sample, its memory, and the order in which its gradients become ready.

They are measured in one trial forward and backward pass, with torch's FLOP formulas. The world converts FLOPs to
seconds.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.graph import fake_tensors
from shoal.core.graph.counting import FlopCount
from shoal.core.graph.loss import Loss, total_and_weight
from shoal.core.graph.modules.recomputing import recomputing
from shoal.core.graph.modules.shortening import Run, shortened
from shoal.core.graph.opgraph import Op, OpGraph, Value, group
from shoal.errors import UserError
from shoal.utils.copies import unchanged
from shoal.utils.torch_private import DispatchMode, sparse_count, storage_id, tree_leaves

WHOLE = "all"
"""The name of the whole model as one operator."""
MAPPED_BYTES = 32 * 2**20
"""From this size on, the C library allocates with ``mmap`` and returns freed memory to the system."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """FLOPs per sample, and the names of trainable parameters in the order their gradients become ready.

    Parameters that the trial pass did not use come last, in the model's order. `pass_bytes` is the peak memory of a
    pass over a micro-batch, without parameters, gradients and buffers. `large_bytes` is the peak of the temporaries
    that were counted separately. `mapped_share` is the fraction of `pass_bytes` in tensors of at least `MAPPED_BYTES`.
    """

    forward_flops: float
    backward_flops: float
    ready_order: tuple[str, ...]
    pass_bytes: float
    large_bytes: float = 0.0
    mapped_share: float = 0.0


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
        most_flops: a longer pass raises `TooLarge`, unless it runs on fake tensors.

    Raises:
        UserError: the loss has no gradient, an embedding table is too small, or nothing is trainable.
    """
    state, precision = torch.get_rng_state(), precision or nullcontext()
    how = (largest, saved_below, recompute, MAPPED_BYTES if large_apart else math.inf)
    try:
        if not fake_tensors.has_fake_parameters(model):
            with unchanged(model):
                return _pass(model, loss, batch, micro, precision, most_flops, *how)
        with fake_tensors.mode_of(model):  # fake tensors need no restoring
            batch = fake_tensors.like(batch, model)
            run = partial(_pass, model, loss, batch, micro, precision, math.inf, *how)
            if shorten:
                with suppress(UserError), shortened(model, _Stretch.KEPT) as runs:  # it may need all of its layers
                    if len(runs) == 1:
                        return run(runs[0])
            return run()
    finally:
        torch.set_rng_state(state)


def _pass(
    model: nn.Module,
    loss: Loss,
    batch: tuple[Tensor, ...],
    micro: int | None,
    precision: AbstractContextManager[object],
    most_flops: float,
    largest: int,
    saved_below: bool,
    recompute: bool,
    large: float,
    short: Run | None = None,
) -> Profile:
    trainable = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
    if not trainable:
        raise UserError("the model has no trainable parameter", key="model.factory", hint="leave requires_grad on")
    order: list[str] = []
    hooks = [p.register_post_accumulate_grad_hook(_note(order, name)) for name, p in trainable]
    for _, p in trainable:
        p.grad = torch.zeros_like(p)  # gradients are preallocated in training
    samples = max(1, batch[0].shape[0])
    lasting = [*model.parameters(), *model.buffers(), *batch, *(p.grad for _, p in trainable if p.grad is not None)]
    live = LiveBytes(lasting, model.parameters(), samples=samples, aim=micro or samples, large=large)
    try:
        with _tables_of_at_least(largest, model, batch), FlopCount(most_flops) as counter, live:
            stretch = None if short is None else _Stretch(model, short, counter, live)
            hooks += stretch.hooks if stretch else []
            again, below = recomputing(model) if recompute else nullcontext(), live.without_saved()
            with precision, again, below if saved_below else nullcontext():
                total, _ = total_and_weight(loss, model, batch)
            forward = counter.flops
            total.backward()
            both = counter.flops
    except UserError:
        raise
    except Exception as error:
        said = str(error).partition("\n")[0]
        hint = "check that the model, loss and data are compatible; `shoal --debug` shows the traceback"
        raise UserError(
            f"a pass on the job's data fails: {type(error).__name__}: {said}", key="model", hint=hint
        ) from error
    finally:
        for hook in hooks:
            hook.remove()
    least = 2.0 * sum(p.numel() for _, p in trainable)  # models of elementwise operations count as zero
    seen = set(order)
    found = Profile(
        forward_flops=max(forward / samples, least),
        backward_flops=max((both - forward) / samples, 2 * least),
        ready_order=(*order, *(name for name, _ in trainable if name not in seen)),
        pass_bytes=live.most,
        large_bytes=live.most_large,
        mapped_share=live.most_mapped / (live.most or 1.0),
    )
    return found if stretch is None else stretch.whole(found, samples)


class _Stretch:
    """Extrapolates a shortened model's pass to the whole model, as if the removed layers ran before the last kept one.

    The cost of each is measured on the last but one kept layer, between its call and the next, in both directions.
    """

    KEPT = 3

    def __init__(self, model: nn.Module, run: Run, counter: FlopCount, live: LiveBytes) -> None:
        self._run, self._counter, self._live = run, counter, live
        self._marks: list[tuple[float, ...]] = []  # FLOPs, bytes held, peak since the previous mark, large bytes
        blocks = map(model.get_submodule, run.kept[-2:])
        self.hooks = [block.register_forward_pre_hook(self._called, with_kwargs=True) for block in blocks]

    def _called(self, block: nn.Module, args: Any, kwargs: Any) -> None:
        self._mark()
        trained = [x for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor) and x.requires_grad]
        for x in trained[:1]:
            x.register_hook(self._mark)

    def _mark(self, *_: object) -> None:
        self._marks.append((self._counter.flops, self._live.held, self._live.recent, self._live.held_large))
        self._live.recent = self._live.held

    def whole(self, seen: Profile, samples: int) -> Profile:
        """The whole model's profile. Raises `UserError` unless each layer ran once in each direction."""
        if len(self._marks) != 4:
            raise UserError("its repeated layers are not interchangeable", key="model")
        (flops, held, _, large), (later_flops, later_held, _, later_large) = self._marks[:2]
        (back, _, inside, _), (later_back, *_) = self._marks[2:]
        count, last = len(self._run.removed), f"{self._run.kept[-1]}."
        own = [name.removeprefix(last) for name in seen.ready_order if name.startswith(last)]
        at = next((k for k, name in enumerate(seen.ready_order) if name.startswith(last)), 0)
        more = [f"{path}.{name}" for path in reversed(self._run.removed) for name in own]
        return replace(
            seen,
            forward_flops=seen.forward_flops + count * (later_flops - flops) / samples,
            backward_flops=seen.backward_flops + count * (later_back - back) / samples,
            ready_order=(*seen.ready_order[:at], *more, *seen.ready_order[at:]),
            pass_bytes=max(seen.pass_bytes, inside + count * (later_held - held)),
            large_bytes=seen.large_bytes + count * (later_large - large),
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

    def check(name: str, table: nn.Embedding, asked: tuple[Any, ...]) -> None:
        if any(
            isinstance(x, Tensor) and x.layout == torch.strided and storage_id(x.untyped_storage()) in ids
            for x in asked
        ):
            check_tables({name: table.num_embeddings}, largest)

    hooks = [
        module.register_forward_pre_hook(partial(check, name))
        for name, module in model.named_modules()
        if isinstance(module, nn.Embedding) and module.num_embeddings <= largest
    ]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()


def _nbytes(x: Tensor) -> int:
    """Bytes of `x`; for a sparse tensor, its values and two indices for each."""
    return sparse_count(x) * (x.element_size() + 16) if "sparse" in str(x.layout) else x.nbytes


def _note(order: list[str], name: str) -> Callable[[Tensor], None]:
    return lambda _: order.append(name)


class LiveBytes(DispatchMode):
    """Tracks the live bytes of the tensors that are allocated in this mode.

    Tensors in the shape of a parameter (a gradient before accumulation, a cast weight) are taken to be independent of
    the batch size, and all others to be proportional to it.

    Args:
        lasting: existing tensors, which are not counted.
        parameters: their shapes identify the tensors that do not grow with the batch.
        samples: the batch size of the observed pass.
        aim: the batch size to which the peak, `most`, is scaled.
        large: parameter-shaped tensors of at least this many bytes count in `most_large` instead.
    """

    def __init__(
        self,
        lasting: Iterable[Tensor],
        parameters: Iterable[Tensor],
        *,
        samples: int,
        aim: int,
        large: float = math.inf,
    ) -> None:
        super().__init__()
        # Keeping the storages alive stops their addresses from being reused.
        self._lasting = [t.untyped_storage() for t in lasting if t.layout == torch.strided]
        self._known = {storage_id(memory) for memory in self._lasting}
        self._stay, self._counts = frozenset(self._known), True
        self._shapes = {shape for p in parameters for shape in (p.shape, p.shape[::-1])}
        self._factor = aim / samples
        self._large = large
        self.held = self.most = self.held_large = self.most_large = 0.0
        self._mapped = self.most_mapped = 0.0
        """Of `most`, the bytes in tensors of at least `MAPPED_BYTES`."""
        self.recent = 0.0
        """As `most`, but the caller may reset it."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        for made in tree_leaves(out):
            if isinstance(made, Tensor) and made.layout == torch.strided:
                self._take(made)
        return out

    @contextmanager
    def without_saved(self) -> Iterator[None]:
        """Do not count tensors that autograd saves in this context until the backward pass unpacks them."""

        def save(tensor: Tensor) -> Tensor:
            if tensor.layout != torch.strided or storage_id(tensor.untyped_storage()) in self._stay:
                return tensor
            before, self._counts = self._counts, False
            try:
                return tensor.detach().clone()
            finally:
                self._counts = before

        def get(saved: Tensor) -> Tensor:
            stays = saved.layout != torch.strided or storage_id(saved.untyped_storage()) in self._stay
            return saved if stays else saved.clone()

        with torch.autograd.graph.saved_tensors_hooks(save, get):
            yield

    def _take(self, made: Tensor) -> None:
        if not self._counts:
            return
        memory = made.untyped_storage()
        key = storage_id(memory)
        if key in self._known:
            return
        fixed = made.shape in self._shapes and made.ndim > 1
        nbytes = memory.nbytes() * (1.0 if fixed else self._factor)
        nbytes, large = (0.0, nbytes) if fixed and nbytes >= self._large else (nbytes, 0.0)
        self._known.add(key)
        self.held, self.held_large = self.held + nbytes, self.held_large + large
        self.most_large = max(self.most_large, self.held_large)
        self._mapped += nbytes * (nbytes >= MAPPED_BYTES)
        self.most_mapped = self._mapped if self.held > self.most else self.most_mapped
        self.most, self.recent = max(self.most, self.held), max(self.recent, self.held)
        weakref.finalize(memory, self._gone, key, nbytes, large)

    def _gone(self, key: int, nbytes: float, large: float) -> None:
        self._known.discard(key)
        self.held, self.held_large = self.held - nbytes, self.held_large - large
        self._mapped -= nbytes * (nbytes >= MAPPED_BYTES)
