"""A worker's progress reports for the user, and its final result for the caller."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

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
    """A progress report from the leader (the first peer). `fields` is JSON-serialisable.

    ============  ===================================================================================
    kind          fields
    ============  ===================================================================================
    start         peers, steps, first_step, parameters, task, samples_per_step, tokens_per_step, baselines
                  {"bigram": nats}, data (the corpus's accounting, or None);
                  notes (warnings about the checkpoint that is resumed), if there are any
    step          step, loss (mean over all workers' tokens since the last report), targets (their number),
                  tokens_per_s, local_sent_bytes, local_received_bytes (this machine's, in a hosted run),
                  sent_bytes, received_bytes (all workers, so far), seconds (world time); if the task reports it,
                  accuracy (0 to 1) and its own metrics; if it judges whole samples, loss and tokens_per_s count those
    eval          step, loss (held-out, nats per token), baselines, consensus (workers' distance from their mean),
                  drift (the same, as a share of the mean's norm); accuracy as for step; with private data members
                  {peer: {loss, weight, accuracy}}, of those that hold data out; the task's own metrics, and perhaps
                  examples [{prompt, answer, score}]
    compression   step, exact, compressed (loss of one micro-batch without and with lossy activations), codecs,
                  harmful, text
    drifting      step, drift, text (workers are further apart than the job's `drift_alarm`)
    untrained     step, text (the model asks for gradients of what was frozen when the run was planned)
    checkpoint    step, path
    unsaved       step, text (a checkpoint could not be written, or will not fit, and why; training goes on)
    refused       step, source, by, text (what `source` sent is excluded from a mean; each worker reports it once)
    stopping      step (a peer was asked to stop; all stop after this step)
    members       step, peers, came, left, again (samples so far whose work was lost, and which were drawn again), twice
                  (samples that both sides of a network partition trained on); only in an elastic run
    plan          step, steps, epoch, layers {peer: text}, spares, rolled_back (steps); only in a pooled run
    waiting       step, steps, text (what this member of an elastic run waits for)
    serving       step, chat (the run has finished; until they are stopped, the workers give its model to members that
                  come late, and with `chat` they answer prompts)
    sample        step, prompt, text (the prompt and what the model wrote after it)
    privacy       step, epsilon (the most that any member has spent), own (this member's), limit, delta, rounds_left
                  (that this member's budget allows, up to the run's end), exhausted (the run ends for lack of budget);
                  with secure sums member_epsilon (epsilon in the view of a member, which knows its own noise)
    note          step, text
    activity      the fields of an `Activity`; launchers only show it, at most a few times a second
    done          step, seconds, loss
    ============  ===================================================================================
    """

    kind: Kind
    fields: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Activity:
    """What a worker begins after `step` steps: of an evaluation, the batch with this `number` among its own `count`."""

    phase: Literal["training", "evaluating", "saving", "sampling"]
    step: int
    number: int = 0
    count: int = 0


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

    def __post_init__(self) -> None:
        object.__setattr__(self, "missing", tuple(self.missing))  # it is a list after JSON
