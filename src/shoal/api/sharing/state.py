"""The tensors of a script besides its shared weights: buffers, frozen parameters, and a moving average of the model.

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

from shoal.api.sharing.reports import Report, Summary
from shoal.api.sharing.weights import TrainableWeights, named_parameters, sample
from shoal.shared_scripts.terms import are_close

MOST_BYTES = 3_500_000
"""The most that a report holds in tensors. A home's uplink sends it in under two seconds."""
MOST_LAST_BYTES = 200_000_000
"""The most that a member sends to all others together after the last step. That takes two minutes from a home."""
DIGESTED_VALUES = 1 << 16
COMPARED_VALUES = 8
DISPATCH = "__torch_dispatch__"
COPY = "the second model's "
SEVERAL_COPIES = "a further model's "
"""The prefixes of the tensors of the model's copies. Members cannot tell several apart, so these do not travel."""


class OtherState:
    """The state of `model` and the parameters of `optimizer`, except for `weights`.

    Args:
        has_copies: the script may have other models with the class and the parameters of `model`. Those that it changes
            belong to the state, as a moving average does.
    """

    def __init__(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, weights: TrainableWeights, *, has_copies: bool
    ) -> None:
        self._model = model
        self._optimizer = optimizer
        self._shared = {id(parameter) for parameter in weights.named.values()}
        self._copies: list[tuple[weakref.ref[nn.Module], Mapping[str, str]]] = []
        self._initial = {name: _digest(tensor) for name, tensor in self._tensors().items()}
        if has_copies:
            self._copies = [(weakref.ref(other), _digests(other)) for other in _copies_of(model)]

    def describe(self, *, last_of: int = 0) -> tuple[dict[str, Summary], dict[str, Tensor]]:
        """A summary of each tensor, and copies of those that have changed, from the smallest on, as far as they fit.

        Args:
            last_of: the number of members, if this is for the run's last step.
        """
        tensors = self._tensors()
        summaries = {name: self._summary(name, tensor) for name, tensor in tensors.items()}
        changed = [name for name, summary in summaries.items() if summary.digest]
        copies: dict[str, Tensor] = {}
        room = MOST_LAST_BYTES // max(1, last_of - 1) if last_of else MOST_BYTES
        for name in sorted(changed, key=lambda name: tensors[name].nbytes):
            room -= tensors[name].nbytes
            if room >= 0 and not name.startswith(SEVERAL_COPIES):
                copies[name] = tensors[name].detach().to("cpu", memory_format=torch.contiguous_format, copy=True)
        return summaries, copies

    def take(self, reports: Sequence[Report]) -> None:
        """Take each tensor from the first of `reports` in which it has changed, if that holds it."""
        for name, tensor in self._tensors(reports).items():
            if (copy := _copy_in(reports, name, tensor)) is not None:
                tensor.detach().copy_(copy)

    def differences(self, other: Report, reports: Sequence[Report]) -> list[str]:
        """The tensors that differ from those of the `other` member, once both have taken those of `reports`."""
        summaries = other.head.state or {}
        return [
            name
            for name, tensor in self._tensors(reports).items()
            if name in summaries
            and _copy_in(reports, name, tensor) is None
            and not _are_alike(self._summary(name, tensor), summaries[name])
        ]

    def different_constants(self, other: Report) -> list[str]:
        """The tensors that neither this member nor the `other` has changed, and that differ."""
        changed = self.changed()
        return [name for name in self.differences(other, ()) if name not in changed and not _has_changed(other, name)]

    def changed(self) -> list[str]:
        return [name for name, tensor in self._tensors().items() if self._summary(name, tensor).digest]

    def _tensors(self, reports: Sequence[Report] = ()) -> dict[str, Tensor]:
        """They are looked up anew, since a module may replace a buffer, and an optimizer may gain parameters. Quantised
        layers add entries to the state that describe only this machine's precision."""
        model = self._model
        own = {id(each) for each in (*model.parameters(), *model.buffers())}
        everything = {name: each for name, each in model.state_dict(keep_vars=True).items() if id(each) in own}
        everything |= named_parameters(model, self._optimizer)
        copies = self._changed_copies(reports)
        for other in copies:
            prefix = COPY if len(copies) == 1 else SEVERAL_COPIES
            everything |= {prefix + name: each for name, each in other.state_dict().items()}
        return {name: each for name, each in everything.items() if _is_readable(each) and id(each) not in self._shared}

    def _changed_copies(self, reports: Sequence[Report]) -> list[nn.Module]:
        """A member that has computed no step has changed none. Its only copy is then the one that `reports` have."""
        alive = [(other, initial) for reference, initial in self._copies if (other := reference()) is not None]
        if len(alive) == 1 and any(name.startswith(COPY) for report in reports for name in report.head.state or ()):
            return [alive[0][0]]
        return [other for other, initial in alive if _digests(other) != initial]

    def _summary(self, name: str, tensor: Tensor) -> Summary:
        digest = _digest(tensor)
        values = [value if math.isfinite(value) else 0.0 for value in sample(tensor, COMPARED_VALUES).float().tolist()]
        return Summary(values=values, digest=None if digest == self._initial.get(name) else digest)


def _copies_of(model: nn.Module) -> list[nn.Module]:
    names = [name for name, _ in model.named_parameters()]
    others = [each for each in gc.get_objects() if type(each) is type(model) and each is not model]
    return [other for other in others if [name for name, _ in other.named_parameters()] == names]


def _copy_in(reports: Sequence[Report], name: str, tensor: Tensor) -> Tensor | None:
    source = next((report for report in reports if _has_changed(report, name)), None)
    copy = None if source is None else source.tensors.get(name)
    return copy if copy is not None and copy.shape == tensor.shape else None


def _are_alike(one: Summary, other: Summary) -> bool:
    return one.digest == other.digest and are_close(one.values, other.values)


def _has_changed(report: Report, name: str) -> bool:
    summary = (report.head.state or {}).get(name)
    return summary is not None and summary.digest is not None


def first_of(names: Sequence[str]) -> str:
    return names[0] if len(names) == 1 else f"{names[0]} (and {len(names) - 1:,} more)"


def _is_readable(value: object) -> bool:
    """Whether `value` is a tensor with ordinary elements. Subclasses that compute otherwise hold quantised weights."""
    if not isinstance(value, Tensor) or getattr_static(value, DISPATCH) is not getattr_static(Tensor, DISPATCH):
        return False
    return value.layout == torch.strided and not (value.is_meta or value.is_quantized or value.is_complex())


def _digests(model: nn.Module) -> Mapping[str, str]:
    return {name: _digest(each) for name, each in model.state_dict().items() if _is_readable(each)}


def _digest(tensor: Tensor) -> str:
    values = sample(tensor, DIGESTED_VALUES).double()
    return hashlib.sha256(values.numpy().tobytes()).hexdigest()[:16]
