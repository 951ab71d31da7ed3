"""A worker's progress reports for the user, and its final result for the caller."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, cast, overload

from shoal.runtime.loop import report_fields as schema
from shoal.utils.text import names

Kind = Literal[
    "start",
    "step",
    "eval",
    "compression",
    "drifting",
    "untrained",
    "checkpoint",
    "unsaved",
    "refused",
    "stopping",
    "members",
    "plan",
    "waiting",
    "serving",
    "sample",
    "privacy",
    "note",
    "activity",
    "done",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """A progress report from the leader (the first peer).

    `fields` is a JSON-serialisable dict, whose keys for each `kind` are in `shoal.runtime.loop.report_fields`. Those of
    ``"activity"`` are the fields of an `Activity`; launchers only show it, at most a few times a second.
    """

    kind: Kind
    fields: dict[str, Any] = field(default_factory=dict)

    if TYPE_CHECKING:

        @overload
        def __init__(self, *, kind: Literal["start"], fields: schema.StartFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["step"], fields: schema.StepFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["eval"], fields: schema.EvalFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["note", "unsaved", "untrained"], fields: schema.TextFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["waiting"], fields: schema.WaitingFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["compression"], fields: schema.CompressionFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["drifting"], fields: schema.DriftingFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["refused"], fields: schema.RefusedFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["sample"], fields: schema.SampleFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["checkpoint"], fields: schema.CheckpointFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["stopping"], fields: schema.StoppingFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["members"], fields: schema.MembersFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["plan"], fields: schema.PlanFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["serving"], fields: schema.ServingFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["privacy"], fields: schema.PrivacyFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["done"], fields: schema.DoneFields) -> None: ...
        @overload
        def __init__(self, *, kind: Literal["activity"], fields: dict[str, Any]) -> None: ...
        def __init__(self, *, kind: Kind, fields: Any) -> None: ...

    @classmethod
    def unchecked(cls, kind: Kind, fields: Mapping[str, Any]) -> Report:
        """A report whose kind or keys are known only at run time, such as one from a file or a message."""
        return cls(kind=cast(Any, kind), fields=cast(Any, dict(fields)))

    def with_fields(self, fields: Mapping[str, Any]) -> Report:
        """This report with further keys, such as the metrics of a task."""
        return self.unchecked(self.kind, {**self.fields, **fields})

    @property
    def step_fields(self) -> schema.StepFields | None:
        """The `fields`, if this is the report of a step."""
        return cast(schema.StepFields, self.fields) if self.kind == "step" else None

    @property
    def eval_fields(self) -> schema.EvalFields | None:
        """The `fields`, if this is the report of an evaluation."""
        return cast(schema.EvalFields, self.fields) if self.kind == "eval" else None


@dataclass(frozen=True, slots=True)
class Activity:
    """What a worker begins after `step` steps: of an evaluation, the batch with this `number` among its own `count`.

    `began_at` is on the worker's clock, since a busy launcher reads several reports at once.
    """

    phase: Literal["training", "evaluating", "saving", "sampling"]
    step: int
    number: int = 0
    count: int = 0
    began_at: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """One worker's result. Losses are in nats per token; `digest` covers parameters and buffers.

    Args:
        stopped: it ended without the run's final model, which may be after the last step.
        again: samples that were drawn again because their work was lost in a failure.
        twice: samples that both sides of a network partition trained on, in an elastic run.
        rounds: of an elastic run with private data, the rounds that have changed the global model, in all sessions.
        member_rounds: member → how many of those had its update.
        missing: the members of a finished elastic run that are not known to have its last checkpoint.
        work: member of an elastic run → its FLOPs in the model that this worker has ended with.
        ended_by: the host, if it has ended the elastic run for all members.
        unreached: the members that it could not tell.
        goes_on: this worker has left an elastic run in which other machines remain.
        left_out: the elastic run has finished without sending its model to this worker, which was on standby.
    """

    peer: str
    step: int
    stopped: bool
    train_loss: float | None
    eval_loss: float | None
    digest: str
    seconds: float
    sent_bytes: int
    received_bytes: int
    checkpoint: str | None = None
    again: int = 0
    twice: int = 0
    rounds: int = 0
    member_rounds: Mapping[str, int] = field(default_factory=dict[str, int])
    missing: Sequence[str] = ()
    work: Mapping[str, float] = field(default_factory=dict[str, float])
    ended_by: str = ""
    goes_on: bool = False
    left_out: bool = False
    unreached: Sequence[str] = ()

    @property
    def is_unfinished(self) -> bool:
        """Whether this worker has stopped before the run's end."""
        return self.stopped and not self.left_out

    def __post_init__(self) -> None:
        object.__setattr__(self, "missing", tuple(self.missing))  # these are lists after JSON
        object.__setattr__(self, "unreached", tuple(self.unreached))


def except_for(unreached: Sequence[str]) -> str:
    """Qualifies the statement that the host has ended a run, if there are `Outcome.unreached` members."""
    return f"except for {names(unreached)}, which did not answer and may train on"
