"""The tensors of a script besides its shared weights: buffers, and parameters that were frozen at the start.

Each member changes its own. Where they must be equal, all take those of the member that has computed the most steps.
"""

from __future__ import annotations

import gc
import hashlib
import math
import weakref
from collections.abc import Mapping, Sequence
from inspect import getattr_static

import torch
from torch import Tensor, nn

from shoal.api.sharing.notes import say
from shoal.api.sharing.reports import Report, Summary
from shoal.api.sharing.weights import TrainableWeights, named_parameters
from shoal.runtime.scripts.terms import are_close

MOST_BYTES = 3_500_000
"""The most that a report holds in tensors. A home's uplink sends it in under two seconds."""
DIGESTED_VALUES = 1 << 16
COMPARED_VALUES = 8
DISPATCH = "__torch_dispatch__"


class OtherState:
    """The state of `model` and the parameters of `optimizer`, except for `weights`."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer, weights: TrainableWeights) -> None:
        self._model = model
        self._optimizer = optimizer
        self._shared = {id(parameter) for parameter in weights.named.values()}
        self._initial = {name: _digest(tensor) for name, tensor in self._tensors().items()}
        self._named: set[str] = set()
        """The tensors that a note has named."""

    def describe(self) -> tuple[dict[str, Summary], dict[str, Tensor]]:
        """A summary of each tensor, and copies of those that have changed, from the smallest on, as far as they fit."""
        tensors = self._tensors()
        summaries = {name: self._summary(name, tensor) for name, tensor in tensors.items()}
        changed = [name for name, summary in summaries.items() if summary.digest]
        self._note(
            [name for name in changed if tensors[name].requires_grad],
            "is trained, but was not when sharing began, so the members do not average it; unfreeze it from the start",
        )
        copies: dict[str, Tensor] = {}
        room = MOST_BYTES
        for name in sorted(changed, key=lambda name: tensors[name].nbytes):
            room -= tensors[name].nbytes
            if room >= 0:
                copies[name] = tensors[name].detach().to("cpu", memory_format=torch.contiguous_format, copy=True)
        return summaries, copies

    def take(self, reports: Sequence[Report]) -> None:
        """Take each tensor from the first of `reports` in which it has changed, if that holds it."""
        for name, tensor in self._tensors().items():
            source = next((report for report in reports if _has_changed(report, name)), None)
            copy = None if source is None else source.tensors.get(name)
            if copy is not None and copy.shape == tensor.shape:
                tensor.detach().copy_(copy)

    def compare(self, reports: Sequence[Report]) -> None:
        """Name the tensors that still differ from those in `reports`, after `take`."""
        different = []
        for name, tensor in self._tensors().items():
            source = next((report for report in reports if _has_changed(report, name)), None)
            own = self._summary(name, tensor)
            if source is not None and name in source.tensors and source.tensors[name].shape == tensor.shape:
                continue
            others = [state[name] for report in reports if name in (state := report.head.state or {})]
            if any(own.digest != other.digest or not are_close(own.values, other.values) for other in others):
                different.append(name)
        self._note(different, "differs among the members, and cannot be made equal", kind="different")

    def note_uncompared(self) -> None:
        """Name the tensors that have changed, when the other members' are unknown."""
        changed = [name for name, tensor in self._tensors().items() if self._summary(name, tensor).digest]
        self._note(changed, "could not be compared at the end, and may differ among the members", kind="uncompared")

    def _tensors(self) -> dict[str, Tensor]:
        """They are looked up anew, since a module may replace a buffer, and an optimizer may gain parameters."""
        everything = {**self._model.state_dict(keep_vars=True), **named_parameters(self._model, self._optimizer)}
        return {name: each for name, each in everything.items() if _is_readable(each) and id(each) not in self._shared}

    def _summary(self, name: str, tensor: Tensor) -> Summary:
        digest = _digest(tensor)
        has_changed = tensor.requires_grad or digest != self._initial.get(name)
        values = [value if math.isfinite(value) else 0.0 for value in _sample(tensor, COMPARED_VALUES).float().tolist()]
        return Summary(values=values, digest=digest if has_changed else None)

    def _note(self, names: Sequence[str], text: str, *, kind: str = "") -> None:
        fresh = [name for name in names if kind + name not in self._named]
        self._named.update(kind + name for name in names)
        if fresh:
            say(f"{_first_of(fresh)} {text}")


class ModelCopies:
    """The script's other models with the class and the parameters of `model`, such as its moving average."""

    def __init__(self, model: nn.Module) -> None:
        names = [name for name, _ in model.named_parameters()]
        others = [each for each in gc.get_objects() if type(each) is type(model) and each is not model]
        self._copies = [
            (weakref.ref(other), _digests(other))
            for other in others
            if [name for name, _ in other.named_parameters()] == names
        ]

    def note_changes(self) -> None:
        for reference, initial in self._copies:
            other = reference()
            if other is not None and (changed := [name for name, _ in _digests(other).items() - initial.items()]):
                place = f"of another {type(other).__name__}"
                hint = "to share that too, pass nn.ModuleList([model, other]) as the model"
                say(f"{_first_of(sorted(changed))} {place} has changed, and may differ among the members; {hint}")


def _has_changed(report: Report, name: str) -> bool:
    summary = (report.head.state or {}).get(name)
    return summary is not None and summary.digest is not None


def _first_of(names: Sequence[str]) -> str:
    return names[0] if len(names) == 1 else f"{names[0]} (and {len(names) - 1:,} more)"


def _is_readable(value: object) -> bool:
    """Whether `value` is a tensor with ordinary elements. Subclasses that compute otherwise hold quantised weights."""
    if not isinstance(value, Tensor) or getattr_static(value, DISPATCH) is not getattr_static(Tensor, DISPATCH):
        return False
    return value.layout == torch.strided and not (value.is_meta or value.is_quantized or value.is_complex())


def _digests(model: nn.Module) -> Mapping[str, str]:
    return {name: _digest(each) for name, each in model.state_dict().items() if _is_readable(each)}


def _digest(tensor: Tensor) -> str:
    values = _sample(tensor, DIGESTED_VALUES).double()
    return hashlib.sha256(values.numpy().tobytes()).hexdigest()[:16]


def _sample(tensor: Tensor, most: int) -> Tensor:
    """An odd stride reaches every column of a matrix whose width is a power of two."""
    values = tensor.detach().reshape(-1)
    return values[:: -(-len(values) // most) | 1].cpu()
