"""Parameter buckets: flat groups of parameters that become ready, are synchronised, updated and stored together.

A bucket has one flat tensor for its parameters and one for its gradient. The model's parameters are views of the first,
so updating, sending or averaging a bucket is one operation. Autograd does not see such writes: changing `x` between a
forward and its backward pass would silently give wrong gradients. A bucket is therefore *closed* while passes may read
it, and can only be stepped while it is *open*.

Gradients are sent as sums together with their weight, and divided after the reduction. Unequal batch shares, a short
last micro-batch and masked tokens are thus weighted correctly, and a worker without targets contributes 0, not NaN.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from typing import Any
from weakref import WeakMethod

import torch
from torch import Tensor, nn

from shoal.core.plan import BlockSpec
from shoal.core.state.layout import DTYPES, Layout, gradient_dtype, local_shape, slice_key
from shoal.core.state.local_optimizer import LocalOptimizer, OptimizerFactory, Value, is_vector
from shoal.core.state.loss_scale import LossScale
from shoal.core.state.matrices import as_matrix
from shoal.core.state.storage import Home, LeanHome, Vectors, home_of
from shoal.core.world import Key, Owners, Peer
from shoal.devices.gpu import device_for, norm_in_float64
from shoal.devices.torch_private import tensor_version
from shoal.errors import Race, UserError
from shoal.tensors.storage import held

UPDATE_BYTES_PER_ELEMENT = 32.0
"""Memory traffic of an Adam-like update in float32: it reads four vectors and writes four."""
LOSS_SCALE, LOSS_SCALE_SINCE = "optimizer.loss_scale", "optimizer.loss_scale_since"
"""State fields of `Block.loss_scale`. As optimizer state, it is checkpointed, resharded and given to joiners."""


class Block:
    """A parameter bucket. Its tensors are accessed only inside `World.run`, by one writer at a time.

    `x` holds the parameters that the next forward pass reads. `g` holds the sum of gradients over this worker's
    samples, scaled by a constant that is the same on all peers. `wire` is `g` followed by the values that are reduced
    with it: the weight (this worker's share of the step's samples, about 1.0) and, per parameter, the weight that used
    it, so that a parameter that no worker used is not updated. After `wire` is summed over peers, ``g / weight()`` is
    the mean gradient over all their samples.

    `g` has the parameters' dtype, or float32 if that has 16 bits. `mixing_state` holds the synchronisation algorithm's
    vectors [numel] and 0-dimensional tensors, which are checkpointed with the optimizer state, except for the padding
    between parameters.

    `owners` may be replaced between steps; nothing else in a bucket depends on which peers hold it.

    Args:
        params: the parameters of ``spec.slices``, in order. Empty in timing mode, which uses meta tensors.
        optimizer: builds the optimizer of the flat vector. None: the user's training loop owns and steps the
            parameters; gradients stay where autograd and that loop put them, and are copied into `wire`.
        home: where the parameters are stored between uses; None: see `home_of`. Strides are kept.
        update_bytes_per_element: memory traffic of one update, which determines its modelled duration.
        hidden: names of the hidden matrices, for an optimizer that treats them specially.
        roles: for such an optimizer, the name of another parameter → "embedding" or "head".
        untied_heads: names of the heads that are no embedding.

    Raises:
        UserError: a parameter differs from its slice in shape, dtype or device.
    """

    def __init__(
        self,
        spec: BlockSpec,
        owners: Owners,
        params: Sequence[nn.Parameter],
        optimizer: OptimizerFactory | None,
        *,
        home: Home | None = None,
        update_bytes_per_element: float = UPDATE_BYTES_PER_ELEMENT,
        hidden: Collection[str] = (),
        roles: Mapping[str, str] | None = None,
        untied_heads: Collection[str] = (),
    ) -> None:
        tensors = [held(p) for p in params]
        if tensors:
            _check_params(spec, tensors)
        dtype = DTYPES[spec.dtype]
        device = tensors[0].device if tensors else torch.device("meta")
        self.key: Key = (spec.name,)
        self.spec = spec
        self.owners = owners
        self.layout = Layout.of(spec)
        self.numel = self.layout.numel
        self._home = home or home_of(params)
        self.x = self._home.weights(self.numel, dtype, device)  # [numel]
        # Zeros that take no memory, until there is a gradient to be written.
        self.wire = torch.zeros(1, dtype=gradient_dtype(dtype), device=device).expand(self.numel + 1 + len(spec.slices))
        self.g = self.wire[: self.numel]  # [numel]
        self.nbytes = self.numel * self.x.element_size()  # of `x` on the wire
        self.wire_nbytes = self.wire.numel() * self.wire.element_size()
        self.update_bytes = self.numel * update_bytes_per_element
        self.mixing_state: dict[str, Tensor] = Vectors(self._home.keep)
        self.shared_version = 0
        """The version of the state that all owners share, counted by the algorithm. Equal versions mean equal bits."""
        self.merged: dict[Peer, int] = {}
        """Worker → how many of its steps the others' state includes, for algorithms that track this."""
        self.stepped_here = True
        """False if the algorithm has another owner step this bucket; no optimizer state is loaded then."""
        self.loss_scale: LossScale | None = None
        """In float16, the scale of the next step; kept up to date by the `Gate`."""
        self._factors: list[list[tuple[Tensor, Tensor]]] = [[] for _ in params]
        self.lookups: tuple[Tensor, Tensor] | None = None
        """Indices and rows of gradient that are not in `g` yet; see `shoal.core.state.lookups`."""
        self.on_gradient: Callable[[Block, int], None] | None = None  # called for every gradient; see `Watch`
        self.params = tuple(params)
        self._strides = [_strides(part) for part in tensors]
        self._is_used = [False] * len(params)
        self._is_open = True
        self._version_at_close = 0
        self._parameter_views = [self._view(self.x, k) for k in range(len(tensors))]
        self._home.take_in(params, self._parameter_views, lent=optimizer is None)
        self.fetch()
        self.matrices = [
            (start, *shape)
            for start, piece, tensor in zip(self.layout.starts, spec.slices, tensors, strict=False)
            if (piece.name in hidden or piece.name in untied_heads) and tensor.numel() and (shape := as_matrix(tensor))
        ]
        """The first element, the rows and the columns of each hidden matrix and untied head; none in timing mode."""
        self.stepper: LocalOptimizer | None = None
        options: dict[str, Any] = {}
        self.group: Callable[[], dict[str, Any]] = lambda: options
        """Returns the optimizer's current parameter group; set by the optimizer's owner."""
        if optimizer is not None:
            self.allocate_wire()
            for k, p in enumerate(params):
                gradient = self._view(self.g, k)
                p.grad = self._home.grad(p, gradient)
                hook = partial(_call_if_alive, WeakMethod(self._accept_gradient), k, gradient)
                p.register_post_accumulate_grad_hook(hook)
            matrices = [as_matrix(v) if s.name in hidden else None for s, v in zip(spec.slices, tensors, strict=True)]
            outer = [(roles or {}).get(piece.name) for piece in spec.slices]
            self.stepper = stepper = LocalOptimizer(self.x, self.layout, optimizer, self._home, matrices, outer)
            self.group = lambda: stepper.group

    @classmethod
    def shape_only(
        cls, spec: BlockSpec, owners: Owners, *, update_bytes_per_element: float = UPDATE_BYTES_PER_ELEMENT
    ) -> Block:
        """A bucket for timing mode, with meta tensors and no optimizer."""
        return cls(spec, owners, (), None, update_bytes_per_element=update_bytes_per_element)

    def fetch(self) -> None:
        """Refresh `x` from the bucket's home, after the parameters were written there."""
        self._home.fetch(self._parameter_views)

    def store(self) -> None:
        """Bring the bucket's home up to date, after `x` was written in place.

        Raises:
            Race: the bucket is closed.
        """
        if not self._is_open:
            raise Race(f"{self.spec.name}: written while a forward or backward pass may read it")
        self._home.store(self._parameter_views)

    @property
    def is_lean(self) -> bool:
        """Whether the algorithm's state is offloaded although the gradient is not; see `shoal.memory.lean`."""
        return isinstance(self._home, LeanHome)

    @property
    def momentum_dtype(self) -> torch.dtype:
        """The type in which an algorithm stores vectors that tolerate rounding."""
        return self._home.momentum_dtype(self.g.dtype)

    def allocate_wire(self) -> None:
        """Allocate `wire`, if that has not happened yet."""
        if not self.wire.stride(0):
            self.wire = self._home.gradient(len(self.wire), self.wire.dtype, self.wire.device)
            self.g = self.wire[: self.numel]

    def _view(self, flat: Tensor, k: int) -> Tensor:
        """Parameter `k`'s part of `flat` [numel], in the parameter's own shape and strides."""
        start = flat.storage_offset() + self.layout.starts[k]
        return flat.as_strided(local_shape(self.spec.slices[k]), self._strides[k], start)

    def gradient_of(self, k: int) -> Tensor:
        """Parameter `k`'s part of `g`."""
        return self._view(self.g, k)

    def note_use(self, k: int) -> None:
        """Record that parameter `k` takes part in this step."""
        self._is_used[k] = True

    def _accept_gradient(self, k: int, gradient: Tensor, p: Tensor) -> None:
        """Autograd's hook: add ``p.grad`` to the bucket unless it is already the bucket's memory, and note the use."""
        computed = p.grad
        if computed is None or computed is gradient:  # None: it is deferred; see `shoal.core.graph.deferred`
            self._note_gradient(k)
            return
        if computed.grad_fn is not None:
            raise UserError(
                f"backward(create_graph=True) reached parameter {self.spec.slices[k].name!r}",
                key="model.loss",
                hint="use torch.autograd.grad for the inner gradient",
            )
        p.grad = self._home.grad(p, gradient)
        self._home.add(gradient, computed, partial(self._note_gradient, k))

    def _note_gradient(self, k: int) -> None:
        """Record that parameter `k` has a gradient."""
        self.note_use(k)
        if self.on_gradient is not None:
            self.on_gradient(self, k)

    def note_factors(self, k: int, x: Tensor, g: Tensor) -> None:
        """Record factors g [..., out] and x [..., in] of weight `k`'s gradient ``gᵀ x``; needs ``spec.rows``."""
        self._factors[k].append((x.reshape(-1, x.shape[-1]), g.reshape(-1, g.shape[-1])))

    def take_factors(self) -> list[list[tuple[Tensor, Tensor]]]:
        """Return and clear the recorded factors of each weight."""
        factors = self._factors
        self._factors = [[] for _ in factors]
        return factors

    def close(self) -> None:
        """Let forward and backward passes read `x`, which must not be written until `seal`."""
        self._is_open = False
        self._version_at_close = tensor_version(self.x)

    def seal(self, weight: float, loss_scale: float = 1.0) -> None:
        """Finish the gradient: write the weight and the use counts into `wire`, and open the bucket.

        Args:
            loss_scale: what the loss was multiplied by; the gradient is divided by it.

        Raises:
            Race: `x` was written while passes could read it.
        """
        if not self._is_open and tensor_version(self.x) != self._version_at_close:
            raise Race(f"{self.spec.name}: parameters were written during a forward or backward pass")
        self.allocate_wire()
        if loss_scale != 1.0:
            self.g.mul_(1.0 / loss_scale)
            self._factors = [[(x, g.to(self.g.dtype) / loss_scale) for x, g in pairs] for pairs in self._factors]
        self.count(weight, self._is_used)
        self._is_used = [False] * len(self._is_used)
        self.own_sum = self.g.sum()  # before a reduction overwrites it
        self._is_open = True

    def count(self, weight: float, used: Sequence[bool]) -> None:
        """Write the weight, and the use count of each parameter, into `wire`."""
        start = self.numel
        for value, group in groupby((weight, *(weight if is_used else 0.0 for is_used in used))):
            stop = start + sum(1 for _ in group)
            self.wire[start:stop].fill_(value)  # on a GPU a copy would wait for the backward pass
            start = stop

    def weight(self) -> float:
        """The weight in `wire`: this worker's after `seal`, the sum over peers after a reduction."""
        return float(self.wire[self.numel])

    def square_norm(self) -> float:
        """Sum of squares of the mean gradient ``g / weight()``; NaN or infinite exactly if the gradient is."""
        (square,) = square_norms([(self, None)])
        return square

    def own_gradient_finite(self) -> bool:
        """Whether this worker's own gradient was finite at `seal`, before any reduction."""
        return bool(self.own_sum.isfinite())

    def step(self, base: Tensor | None = None, scale: float = 1.0, only: Tensor | None = None) -> None:
        """``x <- base`` (if given), then the local optimizer's step with gradient ``scale * g / weight()``, in place;
        then `wire` is zeroed. A scale of 0.0 skips the optimizer (``x <- base`` only).

        A parameter that no worker used keeps its value and optimizer state, without weight decay or momentum; so do
        elements where the mask `only` [numel] is false.

        Raises:
            Race: the bucket is closed.
        """
        self._step(base, scale, None if self.stepper is None else partial(self.stepper.step, only=only))

    def try_step(self, scale: float = 1.0) -> None:
        """Update `x` as `step` would, but leave the optimizer state unchanged.

        Raises:
            Race: the bucket is closed.
        """
        self._step(None, scale, None if self.stepper is None else self.stepper.try_step)

    def step_with(self, wire: Tensor, base: Tensor, scale: float) -> None:
        """`step` with the gradient in `wire`, which is overwritten. The bucket's own gradient is kept.

        Raises:
            Race: the bucket is closed.
        """
        self._step(base, scale, None if self.stepper is None else self.stepper.step, wire)

    def _step(
        self,
        base: Tensor | None,
        scale: float,
        optimizer_step: Callable[[Tensor, list[bool]], None] | None,
        external_wire: Tensor | None = None,
    ) -> None:
        if not self._is_open:
            raise Race(f"{self.spec.name}: stepped while a forward or backward pass may read it")
        if base is None and optimizer_step is None:
            return
        with torch.no_grad():
            if base is not None:
                self.x.copy_(base)
            if optimizer_step is not None:
                wire = self.wire if external_wire is None else external_wire
                g = self.g if external_wire is None else external_wire[: self.numel]
                weight, *uses = wire[self.numel :].tolist()
                if scale != 0.0 and any(uses):
                    factor = scale / weight
                    if factor != 1.0:
                        g.mul_(factor)
                    optimizer_step(g, [use > 0.0 for use in uses])
                if external_wire is None:
                    wire.zero_()
            self._home.store(self._parameter_views)

    def drop(self) -> None:
        """Discard the partial gradient of an aborted step."""
        if self.wire.stride(0):
            self.wire.zero_()
        self.take_factors()
        self.lookups = None
        self._is_used = [False] * len(self._is_used)
        self._is_open = True

    def restore_gradient(self, sealed: Tensor) -> None:
        """Restore this worker's gradient from `sealed`, a copy of `wire`, so that more can be accumulated."""
        self.wire.copy_(sealed)
        self._is_used = [use > 0.0 for use in sealed[self.numel + 1 :].tolist()]
        self._is_open = True

    def reset_optimizer(self) -> None:
        """Reset the optimizer state, keeping the learning rate."""
        if self.stepper is not None:
            self.stepper.restore([{} for _ in self.spec.slices])

    @property
    def lr(self) -> float:
        """The optimizer's learning rate, set by the worker before each step."""
        return float(self.optimizer_options["lr"])

    @lr.setter
    def lr(self, lr: float) -> None:
        self.group()["lr"] = lr

    @property
    def optimizer_options(self) -> Mapping[str, Any]:
        """The optimizer's options (``betas``, ``weight_decay`` …), for an algorithm that replaces it."""
        return {name: value for name, value in self.group().items() if name != "params"}

    def state(self) -> dict[str, dict[str, Value]]:
        """The state to checkpoint: slice name → field → value.

        Fields are ``"model"``, ``"optimizer.NAME"``, ``"mixing.NAME"`` and, for the algorithm's 0-dimensional tensors,
        ``"mixing-number.NAME"``. Vectors have the parameter's shape, so that another layout, bucket size or memory
        format can read them. They are views: use them before the next step.
        """
        by_slice: dict[str, dict[str, Value]] = {}
        states = [{}] * len(self.spec.slices) if self.stepper is None else self.stepper.export()
        for k, (piece, state) in enumerate(zip(self.spec.slices, states, strict=True)):
            fields: dict[str, Value] = {"model": self._view(self.x, k)}
            for name, value in state.items():
                fields[f"optimizer.{name}"] = self._in_parameter_shape(k, value) if is_vector(value) else value
            for name, value in self.mixing_state.items():
                if value.ndim:
                    fields[f"mixing.{name}"] = self._view(value, k)
                else:
                    fields[f"mixing-number.{name}"] = value
            if self.loss_scale is not None:
                fields |= {LOSS_SCALE: self.loss_scale.value, LOSS_SCALE_SINCE: self.loss_scale.since}
            by_slice[slice_key(piece)] = fields
        return by_slice

    def pieces(self, flat: Tensor) -> Iterator[tuple[str, Tensor]]:
        """Views of `flat` [numel], a vector like `x`, by parameter: (name, tensor in the parameter's shape)."""
        for k, piece in enumerate(self.spec.slices):
            yield piece.name, self._view(flat, k)

    def load(self, state: Mapping[str, Mapping[str, Value]]) -> None:
        """Copy in the result of `state`, for any of this bucket's slices.

        Raises:
            UserError: a field is unknown, has another shape, or is missing for one parameter.
        """
        optimizer_states: list[dict[str, Value]] = [{} for _ in self.spec.slices]
        mixing_state: dict[str, Tensor] = Vectors(self._home.keep)
        self.fetch()
        with torch.no_grad():
            for k, piece in enumerate(self.spec.slices):
                fields = dict(state.get(slice_key(piece), {}))
                if LOSS_SCALE in fields:
                    self.loss_scale = LossScale(float(fields.pop(LOSS_SCALE)), int(fields.pop(LOSS_SCALE_SINCE, 0)))
                for field, value in fields.items():
                    kind, _, name = field.partition(".")
                    if kind == "optimizer" and name:
                        optimizer_states[k][name] = self._flattened(k, value) if is_vector(value) else value
                    elif kind == "mixing" and name:
                        assert isinstance(value, Tensor)
                        if name not in mixing_state:
                            mixing_state[name] = torch.zeros_like(self.x, dtype=value.dtype)
                        self._write(mixing_state[name], k, value)
                    elif kind == "mixing-number" and name:
                        assert isinstance(value, Tensor)
                        mixing_state[name] = value.to(device_for(value.dtype, self.x.device), copy=True)
                    elif field == "model":
                        self._write(self.x, k, value)
                    else:
                        raise UserError(f"checkpoint: {piece.name}: unknown field", value=field)
            matrices = set[int]() if self.stepper is None else self.stepper.orthogonalised
            _check_fields(self.spec, optimizer_states, [start in matrices for start in self.layout.starts])
            if self.stepper is not None and self.stepped_here:
                self.stepper.restore(optimizer_states)
            self._home.store(self._parameter_views)
        self.mixing_state = mixing_state

    def _in_parameter_shape(self, k: int, vector: Value) -> Tensor:
        """A state vector in the shape of parameter `k`; (1,) for a scalar parameter, to tell it from a step count."""
        assert isinstance(vector, Tensor)
        return vector.as_strided(local_shape(self.spec.slices[k]) or (1,), self._strides[k] or (1,))

    def _flattened(self, k: int, value: Value) -> Tensor:
        """The vector of parameter `k` in the bucket's memory order; a view of `value` where possible."""
        assert isinstance(value, Tensor)
        self._check_shape(k, value, local_shape(self.spec.slices[k]) or (1,))
        if self._parameter_views[k].is_contiguous():
            return value.reshape(-1)
        vector = torch.empty(self.layout.sizes[k], dtype=value.dtype, device=self.x.device)
        self._in_parameter_shape(k, vector).copy_(value)
        return vector

    def _write(self, flat: Tensor, k: int, value: Value) -> None:
        assert isinstance(value, Tensor)
        self._check_shape(k, value, local_shape(self.spec.slices[k]))
        self._view(flat, k).copy_(value)

    def _check_shape(self, k: int, value: Tensor, shape: tuple[int, ...]) -> None:
        if tuple(value.shape) != shape:
            raise UserError(
                f"checkpoint: {self.spec.slices[k].name}: shape {tuple(value.shape)}, this model has {shape}",
                hint="resume with the model that was saved",
            )


def step_each(blocks: Sequence[Block], scale: float) -> None:
    """`Block.step` for all `blocks`. Where updates transfer their vectors, that overlaps with the other updates."""
    with ExitStack() as stack:
        for block in blocks:
            if block.stepper is not None:
                stack.enter_context(block.stepper.expecting_step())
        for block in blocks:
            block.step(scale=scale)


def _call_if_alive(method: WeakMethod[Callable[..., None]], *arguments: Any) -> None:
    """The garbage collector cannot see through autograd's hooks, so a hook that held its bucket would never free it."""
    if (alive := method()) is not None:
        alive(*arguments)


def _check_params(spec: BlockSpec, params: Sequence[Tensor]) -> None:
    for piece, p in zip(spec.slices, params, strict=True):
        if tuple(p.shape) != local_shape(piece) or p.dtype != DTYPES[piece.dtype] or piece.dtype != spec.dtype:
            raise UserError(
                f"parameter {piece.name!r} is {tuple(p.shape)} {p.dtype}; "
                f"the plan says {local_shape(piece)} {piece.dtype} in a bucket of {spec.dtype}",
                hint="make the plan from this model",
            )
        if p.device != params[0].device:
            raise UserError(
                f"parameter {piece.name!r} is on {p.device}, others of its bucket on {params[0].device}",
                hint="put the model on one device",
            )


def _check_fields(spec: BlockSpec, states: Sequence[Mapping[str, Value]], are_matrices: Sequence[bool]) -> None:
    """A parameter has no optimizer state (it was never used) or all that the others of its kind have."""
    expected = {False: set[str](), True: set[str]()}
    for state, is_matrix in zip(states, are_matrices, strict=True):
        expected[is_matrix].update(state)
    for piece, state, is_matrix in zip(spec.slices, states, are_matrices, strict=True):
        missing = sorted(expected[is_matrix] - state.keys())
        if state and missing:
            raise UserError(f"checkpoint: {piece.name}: no optimizer state {missing[0]!r}")


def _strides(p: Tensor) -> tuple[int, ...]:
    """The strides that `p` keeps inside a bucket: its own if it is dense in memory, else contiguous ones."""
    return torch.empty_like(p, device="meta", memory_format=torch.preserve_format).stride()


def square_norms(gradients: Sequence[tuple[Block, Tensor | None]]) -> list[float]:
    """`Block.square_norm` of each bucket with its `wire`, with a single wait for the device."""
    vectors = []
    numbers = []
    for block, external_wire in gradients:
        wire = block.wire if external_wire is None else external_wire
        vectors.append(wire[: block.numel])
        numbers += [wire[block.numel], torch.linalg.vector_norm(vectors[-1])]
    device = numbers[0].device  # offloaded buckets may be on another
    pairs = torch.stack([number.to(device) for number in numbers]).view(-1, 2).tolist()
    return [_square_of_mean(g, weight, norm) for g, (weight, norm) in zip(vectors, pairs, strict=True)]


def _square_of_mean(g: Tensor, weight: float, norm: float) -> float:
    if weight == 0.0:
        return 0.0
    if norm == float("inf"):  # the squares may have overflowed in float32
        norm = norm_in_float64(g)
    mean = norm / weight
    return mean * mean
