"""Find the valid cuts of a model (see `shoal.core.graph.spans`) in a recorded training pass.

A value is *derived* if a later stage could not compute it from the batch alone: it depends on a parameter or on a
buffer that training writes, or it was made inside a layer that later stages skip. A cut is valid if every derived value
that is read after it can be written into an argument of the call.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from itertools import pairwise

import torch
from torch import Tensor, nn

from shoal.core.graph import fake_tensors
from shoal.core.graph.layers import module_layers
from shoal.core.graph.loss import Loss, total_and_weight
from shoal.core.graph.modules.recording import Argument, Recording, Section
from shoal.core.graph.spans import Cuts, Interval
from shoal.errors import UserError
from shoal.tensors.copies import unchanged


@dataclass(frozen=True, slots=True, kw_only=True)
class Traced:
    """A model's cuts, and for each interval what was measured on a batch of `samples`.

    Args:
        crossing: the activations that enter each interval.
        tables: embedding that looks up the batch's token ids → its number of rows.
    """

    cuts: Cuts
    samples: int
    sections: tuple[tuple[Section, ...], ...]
    crossing: tuple[tuple[Argument, ...], ...]
    tables: Mapping[str, int]


def trace(
    model: nn.Module, loss: Loss, batch: tuple[Tensor, ...], *, autocast: bool = False, most_flops: float = math.inf
) -> Traced:
    """Record one training pass of `model`, which is left unchanged. On fake tensors nothing is computed.

    Args:
        batch: at least two samples. Only one is used if the model allows it.
        most_flops: a longer pass on real weights raises `fake_tensors.TooLarge`.

    Raises:
        UserError: the pass fails.
    """
    fake = fake_tensors.has_fake_parameters(model)
    most_flops = math.inf if fake else most_flops
    errors = dict[int, Exception]()
    fake_batches = (True, False) if fake else (False,)  # masks and positions may branch on the batch's values
    for samples in (1, 2):
        for fake_batch in fake_batches:
            part = tuple(tensor[:samples].clone() for tensor in batch)
            part = fake_tensors.like(part, model) if fake_batch else part
            try:
                with restored(model), fake_tensors.mode_of(model) if fake_batch else nullcontext():
                    traced = _trace(
                        model, loss, part, torch.autocast("cpu", torch.bfloat16, enabled=autocast), most_flops
                    )
            except UserError:
                raise
            except Exception as error:
                errors[samples] = error
            else:
                alone = _first_line(errors[1]) if samples > 1 else ""
                return replace(traced, cuts=replace(traced.cuts, single_sample_error=alone))
    hint = "check that the model, loss and data are compatible; `shoal --debug` shows the traceback"
    raise UserError(f"a pass on the job's data fails: {_first_line(errors[2])}", key="model", hint=hint) from errors[2]


@contextmanager
def restored(model: nn.Module) -> Iterator[None]:
    """For a trial pass: restore `model` and the random generator on exit."""
    with torch.random.fork_rng(devices=[]), unchanged(model):
        torch.default_generator.manual_seed(0)
        yield


def _first_line(error: Exception) -> str:
    first, *_ = str(error).strip().splitlines() or [""]
    return f"{type(error).__name__}: {first}"


def _trace(
    model: nn.Module,
    loss: Loss,
    batch: tuple[Tensor, ...],
    precision: AbstractContextManager[object],
    most_flops: float,
) -> Traced:
    layers = [path for path in module_layers(model) if path]
    recording = Recording(model, batch, most_flops)
    buffers = _persistent(model)
    trained = [p for p in model.parameters() if p.requires_grad]
    for p in trained:
        p.grad = None
    with recording.watching(layers), recording, torch.enable_grad():
        with precision:
            total, weight = total_and_weight(loss, model, batch)
        recording.finish_forward(value for value in (total, weight) if isinstance(value, Tensor))
        if fake_tensors.has_fake_parameters(model):  # real adapters cannot accumulate a fake gradient
            torch.autograd.grad(total, trained, allow_unused=True)
        else:
            total.backward()
    now = _persistent(model)
    replaced = [name for name, buffer in buffers.items() if now.get(name) is not buffer]
    return _Analysis(model, recording, buffers, replaced).traced(layers, batch[0].shape[0])


def _persistent(model: nn.Module) -> dict[str, Tensor]:
    saved = model.state_dict(keep_vars=True)
    return {name: buffer for name, buffer in model.named_buffers() if name in saved}


class _Analysis:
    """Derives the cuts from a recording.

    Args:
        buffers: the persistent buffers before the pass.
        replaced: names of those that the pass reassigned.
    """

    def __init__(
        self, model: nn.Module, recording: Recording, buffers: Mapping[str, Tensor], replaced: Sequence[str]
    ) -> None:
        self._model = model
        self._recording = recording
        self._buffers = buffers
        self._parameters = dict(model.named_parameters())
        self._storage = {
            name: number
            for name, tensor in (*self._parameters.items(), *buffers.items())
            for number in recording.numbers([tensor])
        }
        state = set(self._storage.values())
        self._written = {number for event in recording.events for number in event.writes if number in state}
        self._written |= {self._storage[name] for name in replaced if name in self._storage}
        self._used: dict[int, set[int]] = {number: set() for number in state}
        self._lifetime: dict[int, list[int]] = {}  # derived storage → the sections of its first write and last read
        self._hidden: set[int] = set()
        self._last_cut = len(recording.sections)
        self._follow()

    def _follow(self) -> None:
        recording = self._recording
        sources = self._written | {number for name, number in self._storage.items() if name in self._parameters}
        for event in recording.events:
            derived = False
            for number in event.reads:
                if number in self._used:
                    self._used[number].add(event.section)
                if number in self._lifetime:
                    self._lifetime[number][1] = event.section
                derived = derived or number in sources or number in self._lifetime
            if not event.inside and ((derived and event.escapes) or not self._hidden.isdisjoint(event.reads)):
                self._last_cut = min(self._last_cut, event.section)  # no later stage could get past this operator
            if not (derived or event.inside):
                continue
            for number in event.writes:
                if number not in self._used and number not in self._lifetime:
                    self._lifetime[number] = [event.section, event.section]
                    if event.inside and number not in recording.visible:
                        self._hidden.add(number)

    def _crossing(self, k: int) -> tuple[Argument, ...] | None:
        """What enters section `k`; None if the model cannot be cut there."""
        section = self._recording.sections[k]
        if k > self._last_cut or section.recomputed:
            return None
        if any(min(used) < k <= max(used) for number in self._written if (used := self._used[number])):
            return None
        live = {number for number, (first, last) in self._lifetime.items() if first < k <= last}
        if not live or not live <= section.arguments.keys() or live & (self._hidden | self._recording.unwritable):
            return None
        return tuple(sorted((section.arguments[number] for number in live), key=lambda argument: argument.position))

    def traced(self, layers: Sequence[str], samples: int) -> Traced:
        sections = self._recording.sections
        self._lifetime = {number: life for number, life in self._lifetime.items() if life[0] < life[1]}
        crossing = {0: ()} | {k: arguments for k in range(1, len(sections)) if (arguments := self._crossing(k))}
        bounds = list(pairwise([*crossing, len(sections)]))
        modules = [[section.module for section in sections[a:z] if section.module] for a, z in bounds]
        _add_uncalled(modules, layers)
        owners = {name: self._owner(name, bounds, modules) for name in self._buffers}
        intervals = tuple(
            Interval(
                cut=sections[a].module,
                inputs=tuple(argument.position for argument in crossing[a]),
                modules=tuple(modules[n]),
                parameters=tuple(name for name in self._parameters if any(a <= k < z for k in self._uses(name))),
                buffers=tuple(name for name, owner in owners.items() if owner == n),
            )
            for n, (a, z) in enumerate(bounds)
        )
        tables = {
            name.removesuffix(".weight"): p.shape[0]
            for name, p in self._parameters.items()
            if self._storage.get(name) in self._recording.tables
        }
        return Traced(
            cuts=Cuts(intervals=intervals, aliases=_aliases(self._model)),
            samples=samples,
            sections=tuple(tuple(sections[a:z]) for a, z in bounds),
            crossing=tuple(crossing.values()),
            tables=tables,
        )

    def _uses(self, name: str) -> set[int]:
        return self._used[self._storage[name]] if name in self._storage else set()

    def _owner(self, name: str, bounds: Sequence[tuple[int, int]], modules: Sequence[Sequence[str]]) -> int:
        """The interval that first uses a buffer, else the one with its layer, else the first."""
        if used := self._uses(name):
            return next(n for n, (_, z) in enumerate(bounds) if min(used) < z)
        return next((n for n, paths in enumerate(modules) if any(name.startswith(f"{path}.") for path in paths)), 0)


def _add_uncalled(modules: list[list[str]], layers: Sequence[str]) -> None:
    """Assign each repeated layer that this pass skipped (LayerDrop) to the interval that precedes its position."""
    where = {path: n for n, paths in enumerate(modules) for path in paths}
    for path in layers:
        parent, _, number = path.rpartition(".")
        if path in where or not number.isdigit():
            continue
        siblings = [other for other in layers if other.rpartition(".")[0] == parent]
        at = siblings.index(path)
        earlier, later = ([where[s] for s in part if s in where] for part in (siblings[:at], siblings[at:]))
        if earlier or later:
            where[path] = earlier[-1] if earlier else max(0, later[0] - 1)
            modules[where[path]].append(path)


def _aliases(model: nn.Module) -> dict[str, tuple[str, ...]]:
    names: dict[Tensor, list[str]] = {}
    for name, p in model.named_parameters(remove_duplicate=False):
        names.setdefault(p, []).append(name)
    return {aliases[0]: tuple(aliases) for aliases in names.values() if len(aliases) > 1}
