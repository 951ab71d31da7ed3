"""What a script tells the other members about a step that it has computed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from pydantic import BaseModel, FiniteFloat
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor


class Summary(BaseModel):
    """One tensor of a model: a few of its `values`, and a `digest` if training has changed it."""

    values: list[FiniteFloat]
    digest: str | None = None


class Head(BaseModel):
    """The part of a report that is JSON.

    Attributes:
        trained: the steps that the script has computed.
        rates: that it had set for the step; none if its optimizer skipped the step.
        state: its tensors besides the shared weights; None if they were not due.
        frozen: the number of shared parameters that it no longer trains.
        best: the step of the best checkpoint that a Trainer has so far, and its score, of which more is better.
        alone_because: the reason for which the host ends the run, and trains on alone.
    """

    trained: int
    is_host: bool
    rates: list[FiniteFloat]
    state: dict[str, Summary] | None = None
    frozen: int = 0
    best: tuple[int, FiniteFloat] | None = None
    alone_because: str | None = None


@dataclass(frozen=True, slots=True)
class Report:
    """`tensors` are those of `Head.state` that have changed, as far as they fit."""

    head: Head
    tensors: Mapping[str, Tensor] = field(default_factory=dict)

    def encode(self) -> bytes:
        return self.head.model_dump_json().encode() + b"\n" + (save({**self.tensors}) if self.tensors else b"")


def by_seniority(encoded: Mapping[str, bytes]) -> list[Report]:
    """The reports of these members, from the one that has computed the most steps on. Damaged ones are left out."""
    reports = [report for name in sorted(encoded) if (report := _decode(encoded[name])) is not None]
    return sorted(reports, key=lambda report: (-report.head.trained, not report.head.is_host))


def _decode(encoded: bytes) -> Report | None:
    head, _, tensors = encoded.partition(b"\n")
    try:
        return Report(Head.model_validate_json(head), load(tensors) if tensors else {})
    except ValueError, KeyError, RuntimeError, SafetensorError:
        return None
