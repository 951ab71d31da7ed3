"""A bucket's optimizer: over the flat vector, or over single parameters once one of them has to be skipped.

Stepping a bucket as one vector makes updates cheap. But it would apply weight decay and momentum to a parameter that
had no gradient, so from the first such step on the optimizer gets one tensor per parameter, each with its own state and
step count, as in an ordinary training loop. For elementwise optimizers both give the same values. One that steps whole
matrices gets single parameters from the start.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.state.layout import Layout
from shoal.core.state.storage import Home
from shoal.errors import UserError

OptimizerFactory = Callable[[nn.Parameter], torch.optim.Optimizer]
"""Builds the optimizer of one flat vector."""

Value = Tensor | int | float
"""One entry of an optimizer's state: a vector of the parameter's length, a 0-dimensional tensor, or a number."""

TILE = 1 << 19
"""Elements per trial step on a CPU, where a copy of a large vector costs more in page faults than the step itself."""


class LocalOptimizer:
    """An elementwise `torch.optim.Optimizer` over the flat vector `x`, whose parameters lie as `layout` says.

    Args:
        home: stores `x` and the state.
        matrices: rows and columns of each parameter that is a hidden matrix, for an optimizer that has a ``lay_out``
            (`shoal.optim.muon`), else None.
        roles: "embedding" or "head" for each parameter that is one, for an optimizer that has an ``assign_roles``.

    Raises:
        UserError: the factory's optimizer does not hold exactly the parameter that it was given.
    """

    def __init__(
        self,
        x: Tensor,
        layout: Layout,
        factory: OptimizerFactory,
        home: Home,
        matrices: Sequence[tuple[int, int] | None] = (),
        roles: Sequence[str | None] = (),
    ) -> None:
        self._x = x
        self._layout = layout
        self._home = home
        self._roles = roles or [None] * len(layout.starts)
        self._flat = nn.Parameter(x)  # shares x's memory and version counter
        self._parts: list[nn.Parameter] | None = None
        self._optimizer = factory(self._flat)
        held = [p for group in self._optimizer.param_groups for p in group["params"]]
        if len(held) != 1 or held[0] is not self._flat:
            raise UserError(
                f"{type(self._optimizer).__name__} must hold the one parameter it was given",
                key="optimizer.name",
                hint="use an elementwise optimizer",
            )
        self._assign_roles()
        self.orthogonalised = set[int]()
        """The first elements of the matrices that the optimizer steps as a whole."""
        if (lay_out := getattr(self._optimizer, "lay_out", None)) is not None and any(matrices):
            for start, part, shape in zip(layout.starts, self._split(), matrices, strict=True):
                if shape and len(part):
                    lay_out(part, shape, home.momentum_dtype(x.dtype))
                    self.orthogonalised.add(start)

    def _assign_roles(self) -> None:
        assign = getattr(self._optimizer, "assign_roles", None)
        if assign is None:
            return
        if self._parts is None:
            placed = zip(self._layout.starts, self._layout.sizes, self._roles, strict=True)
            assign(self._flat, [(start, size, role) for start, size, role in placed if role])
        else:
            for part, role in zip(self._parts, self._roles, strict=True):
                assign(part, [(0, len(part), role)] if role else [])

    @property
    def group(self) -> dict[str, Any]:
        """The optimizer's own options, which may be set: ``lr``, ``betas``, ``weight_decay`` and what else it has."""
        return self._optimizer.param_groups[0]

    def step(self, g: Tensor, used: Sequence[bool], only: Tensor | None = None) -> None:
        """One step with gradient `g` [numel]; parameters with ``used[k]`` false keep their value and state.

        Args:
            only: a mask [numel]; elements where it is false also keep their value and state.
        """
        if only is not None:
            if not all(used):
                self._split()  # before the vectors are saved
            before = {where: vector.clone() for where, vector in self._vectors().items()}
            self.step(g, used)
            for where, vector in self._vectors().items():
                old = before.get(where, torch.zeros_like(vector))
                vector.copy_(torch.where(only[where[0] : where[1]], vector, old))
            return
        g = g.to(self._x.dtype)
        if self._parts is None and all(used):
            self._step([self._flat], [g])
        else:
            pieces = zip(self._pieces(g), used, strict=True)
            self._step(self._split(), [piece if is_used else None for piece, is_used in pieces])

    def _step(self, parameters: Sequence[nn.Parameter], gradients: Sequence[Tensor | None]) -> None:
        with self._home.updating(self._x, parameters, self.state_vectors):
            for parameter, gradient in zip(parameters, gradients, strict=True):
                parameter.grad = gradient
            self._optimizer.step()
            for parameter in parameters:
                parameter.grad = None
        self._store_state()

    def expecting_step(self) -> AbstractContextManager[object]:
        """See `Home.expecting_update`."""
        return self._home.expecting_update(self._x, self.state_vectors)

    def state_vectors(self) -> list[Tensor]:
        return [value for state in self._optimizer.state.values() for value in state.values() if is_vector(value)]

    def _store_state(self) -> None:
        """Move new state vectors to where they are stored."""
        for state in self._optimizer.state.values():
            for name, value in state.items():
                if is_vector(value):
                    state[name] = self._home.keep_for_updates(value)

    def try_step(self, g: Tensor, used: Sequence[bool]) -> None:
        """Update the parameters as `step` would, but leave the optimizer state unchanged."""
        whole, state = self._parts is None and all(used), self._optimizer.state
        if whole and self._x.is_cpu and len(self._x) > TILE and not hasattr(self._optimizer, "lay_out"):
            self._try_step_in_tiles(g)
            return
        parts = [self._flat] if whole else self._split()
        before: dict[Tensor, Any] = {part: state[part] for part in parts if part in state}
        state.update({part: copy.deepcopy(held) for part, held in before.items()})
        self.step(g, used)
        for part in parts:
            state.pop(part, None)
        state.update(before)

    def _try_step_in_tiles(self, g: Tensor) -> None:
        """Step with copies of the state that are small enough to stay in the cache."""
        state = self._optimizer.state
        try:
            for start in range(0, len(self._x), TILE):
                cut = slice(start, start + TILE)
                tile = nn.Parameter(self._x[cut])
                tile.grad, self.group["params"] = g[cut].to(tile.dtype), [tile]
                state[tile] = {
                    name: value[cut].clone() if isinstance(value, Tensor) and value.ndim else copy.deepcopy(value)
                    for name, value in state.get(self._flat, {}).items()
                }
                self._optimizer.step()
                del state[tile]
        finally:
            self.group["params"] = [self._flat]

    def export(self) -> list[dict[str, Value]]:
        """The state of each parameter: vectors in the parameter's memory order, scalars. Tensors are not copied."""
        if self._parts is None:
            return self._cut(self._optimizer.state.get(self._flat, {}))
        return [
            {key: value for key, value in self._optimizer.state.get(part, {}).items() if value is not None}
            for part in self._parts
        ]

    def restore(self, states: Sequence[Mapping[str, Value]]) -> None:
        """Load the result of `export`, from any layout. Vectors are copied; an empty state resets the optimizer."""
        self._optimizer.state.clear()
        if _alike(states) and not self.orthogonalised:
            self._parts = None
            self.group["params"] = [self._flat]
            if states and states[0]:
                self._optimizer.state[self._flat] = self._join(states)
                self._store_state()
            return
        for part, state in zip(self._split(), states, strict=True):
            if state:
                self._optimizer.state[part] = self._own_state(part, state)
        self._store_state()

    def _own_state(self, part: Tensor, state: Mapping[str, Value]) -> dict[str, Value]:
        """A copy of the `state` of `part`. The optimizer that wrote it may have kept other types, or more vectors."""
        state_dtypes = getattr(self._optimizer, "state_dtypes", None)
        if state_dtypes is not None:
            dtypes = state_dtypes(part)
            vectors = {key: torch.as_tensor(state[key]).to(dtypes[key]) for key in dtypes if key in state}
            state = {key: value for key, value in state.items() if not is_vector(value)} | vectors
        return {key: self._place(value) for key, value in state.items()}

    def _vectors(self) -> dict[tuple[int, int, str], Tensor]:
        """(Start, stop, name) → every vector of the parameters and of their state."""
        starts = [0] if self._parts is None else self._layout.starts
        found: dict[tuple[int, int, str], Tensor] = {}
        for start, part in zip(starts, self._parts or [self._flat], strict=True):
            for name, value in {"": part.detach(), **self._optimizer.state.get(part, {})}.items():
                if isinstance(value, Tensor) and value.shape == part.shape:
                    found[start, start + part.numel(), name] = value
        return found

    def _pieces(self, vector: Tensor) -> list[Tensor]:
        return [
            vector[start : start + size] for start, size in zip(self._layout.starts, self._layout.sizes, strict=True)
        ]

    def _split(self) -> list[nn.Parameter]:
        """Switch to one tensor per parameter, dividing the state among them."""
        if self._parts is None:
            states = self._cut(self._optimizer.state.pop(self._flat, {}))
            self._parts = [nn.Parameter(piece) for piece in self._pieces(self._x)]
            self.group["params"] = list(self._parts)
            self._assign_roles()
            for part, state in zip(self._parts, states, strict=True):
                if state:
                    self._optimizer.state[part] = {
                        key: value.clone() if isinstance(value, Tensor) else value for key, value in state.items()
                    }
        return self._parts

    def _cut(self, state: Mapping[str, Value | None]) -> list[dict[str, Value]]:
        """The state of the whole vector as one state per parameter."""
        out: list[dict[str, Value]] = [{} for _ in self._layout.starts]
        for key, value in state.items():
            if value is None:
                continue
            if isinstance(value, Tensor) and value.shape == self._x.shape:
                for one, piece in zip(out, self._pieces(value), strict=True):
                    one[key] = piece
            elif isinstance(value, int | float) or value.ndim == 0:
                for one in out:
                    one[key] = value
            else:
                raise UserError(
                    f"{type(self._optimizer).__name__} keeps a state {key!r} of shape {tuple(value.shape)}",
                    key="optimizer.name",
                    hint="use an elementwise optimizer: its state must have the shape of the parameters",
                )
        return out

    def _join(self, states: Sequence[Mapping[str, Value]]) -> dict[str, Value]:
        """Merge per-parameter states that are `_alike` into one for the flat vector. The padding is zero."""
        out: dict[str, Value] = {}
        for key, first in states[0].items():
            if isinstance(first, Tensor) and first.ndim:
                whole = torch.zeros(self._x.shape, dtype=first.dtype, device=self._x.device)
                for piece, state in zip(self._pieces(whole), states, strict=True):
                    piece.copy_(torch.as_tensor(state[key]))
                out[key] = whole
            else:
                out[key] = self._place(first)
        return out

    def _place(self, value: Value) -> Value:
        """A copy of `value` where the optimizer wants it: step counts stay on the host unless a kernel reads them."""
        if not isinstance(value, Tensor):
            return value
        in_kernel = value.ndim or self.group.get("fused") or self.group.get("capturable")
        return value.to(self._x.device, copy=True) if in_kernel else value.clone()


def is_vector(value: Value | None) -> bool:
    """Whether `value` is a parameter's vector, as opposed to a step count."""
    return isinstance(value, Tensor) and value.ndim > 0


def _alike(states: Sequence[Mapping[str, Value]]) -> bool:
    """Whether these states have the same keys and scalars, so that one flat state can represent them."""
    return all(
        state.keys() == states[0].keys() and all(_same_scalar(value, states[0][key]) for key, value in state.items())
        for state in states
    )


def _same_scalar(a: Value, b: Value) -> bool:
    if isinstance(a, Tensor) and isinstance(b, Tensor):
        return a.dtype == b.dtype and a.ndim == b.ndim and (a.ndim > 0 or bool(a == b))
    return not isinstance(a, Tensor) and not isinstance(b, Tensor) and a == b
