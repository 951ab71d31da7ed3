"""The summary of a finished run: results, files and the commands to type next. Also written to ``summary.json``."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from statistics import fmean
from typing import Any, Literal

from shoal.analysis.report.contributions import Contributions, shares_text
from shoal.analysis.report.history import History, Totals
from shoal.analysis.report.journal import SUMMARY, TOTALS, Journal, journal_path
from shoal.analysis.report.members import Results, result_lines, round_lines
from shoal.analysis.report.memory import Excess, excess_lines
from shoal.analysis.report.next_commands import Commands, after_elastic_run, after_fixed_run, end, export
from shoal.analysis.report.overfitting import Lowest, earlier_lowest, overfitting_lines
from shoal.analysis.report.progress import Progress, epsilon_text, sources_text
from shoal.analysis.report.speed_up import speed_up_text, unmeasured_text
from shoal.analysis.report.task_metrics import metrics_in, metrics_text, rate_text
from shoal.core.state import checkpoint as checkpoints
from shoal.core.tasks import described_task
from shoal.data.accounting import Accounting
from shoal.processes.messages import Failure
from shoal.runtime.loop.reporting import except_for
from shoal.runtime.worker import Outcome, RunFolder
from shoal.utils.files import write_whole
from shoal.utils.system import quoted
from shoal.utils.text import baselines, clock, count, names, plural, printable, size, to_json

World = Literal["processes", "lab", "virtual", "timing", "open", "joined"]
PACE_DEBT_LIMIT = 0.02
"""Above this fraction, a lab run's times reflect this machine rather than the cluster's devices."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """The result of a run. Losses are nats per token; `seconds` is the run's own time.

    Args:
        seconds, sent_bytes, received_bytes: since the run started or resumed. `totals` has those of all sessions.
        flops: of the forward and backward passes of all `step` steps, without recomputation and repeated steps.
        train_loss: as in the last progress report: the mean over all workers since the report before it.
        verdict: the loss compared with n-gram baselines; empty for a pretrained model.
        tokens_per_s: all input tokens over `seconds`, which include start-up, evaluation and checkpoints.
        targets_per_s: likewise, of what the progress lines count.
        sample_name: empty if the run counts tokens.
        next: commands to type.
        data: the fields and records that were used; see `shoal.data.accounting.Accounting.to_json`.
        pace_debt: in a lab, the fraction by which each worker computed longer than its emulated device would.
        again: samples that were lost with a failed worker and drawn again.
        twice: samples that both sides of a network partition trained on.
        held_out_before, sample_before: from a pretrained model, before the first step. Samples begin with `prompt`.
        held_out_bits_per_byte, bits_per_byte_before: the held-out losses of raw text, per byte of their targets.
        held_out_compressed_loss: with activations that pass through the lossy codecs, as in training.
        privacy: with differential privacy, the fields of the last report on the budget.
        held_out_members: with private data, each member's result on its own held-out data.
        rounds, member_rounds: of an elastic run with private data, the rounds over all its sessions, and how many of
            them had each member's update.
        missing: the members of a finished elastic run that are not known to have its model.
        ended_by: the host, if it has ended the elastic run for all members.
        end_command: does that, if this machine is the host and has left the others in the run.
        unreached: the members that the host could not tell that it has ended the run.
        left_out: the elastic run has finished without sending its model to this machine.
        work_shares: member of an elastic run → its fraction of the computation that is in the model.
        speed_up: of an elastic run over this machine alone; see `shoal.analysis.report.speed_up`.
        speed_up_range: its lowest and highest likely value, which are equal with exact gradients.
        unmeasured: the respects in which `speed_up` is extrapolated from the measured costs in loss.
        lowest: the lowest held-out loss, unless the last evaluation had it.
        best_checkpoint: of that step, if it was kept.
        task_metrics: the task's own, "before" training and "after" it on held-out data, and in "training".
        task: says what a loss is counted per, and what the accuracies (from 0 to 1) mean.
    """

    name: str
    folder: str
    world: World
    status: Literal["done", "stopped", "failed"]
    exit_status: int
    workers: int
    step: int
    steps: int
    seconds: float
    train_loss: float | None
    held_out_loss: float | None
    baselines: Mapping[str, float]
    verdict: str
    tokens_per_s: float | None
    sent_bytes: int
    received_bytes: int
    checkpoint: str | None
    timeline: str
    metrics: str
    sample: str | None
    digests: Mapping[str, str]
    failures: tuple[Failure, ...]
    next: tuple[str, ...] = field(default=())
    pace_debt: Mapping[str, float] = field(default_factory=dict)
    again: int = 0
    twice: int = 0
    held_out_before: float | None = None
    sample_before: str | None = None
    prompt: str = ""
    data: Mapping[str, Any] | None = None
    task: str = ""
    train_accuracy: float | None = None
    held_out_accuracy: float | None = None
    samples_per_s: float | None = None
    memory_above_plan: Excess = field(default_factory=dict)
    privacy: Mapping[str, Any] | None = None
    held_out_members: Results = field(default_factory=dict)
    rounds: int = 0
    member_rounds: Mapping[str, int] = field(default_factory=dict)
    missing: Sequence[str] = field(default_factory=list)
    work_shares: Mapping[str, float] = field(default_factory=dict)
    speed_up: float | None = None
    speed_up_range: Sequence[float] | None = None
    unmeasured: Sequence[str] = field(default_factory=list)
    lowest: Lowest | None = None
    best_checkpoint: str | None = None
    task_metrics: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    targets_per_s: float | None = None
    sample_name: str = ""
    held_out_compressed_loss: float | None = None
    ended_by: str = ""
    end_command: str = ""
    left_out: bool = False
    held_out_bits_per_byte: float | None = None
    bits_per_byte_before: float | None = None
    held_out_sources: Mapping[str, float] = field(default_factory=dict)
    unreached: Sequence[str] = field(default_factory=list)
    totals: Totals | None = None
    flops: float | None = None

    def write(self, folder: RunFolder) -> None:
        """Write ``summary.json`` atomically, and end the session in the run's journal."""
        write_whole(folder.summary, to_json(asdict(self), indent=1) + "\n")
        if journal_path(folder).exists():
            Journal(folder).write(SUMMARY, {key: getattr(self, key) for key in TOTALS})

    @classmethod
    def read(cls, folder: RunFolder) -> Summary | None:
        """Read ``summary.json``; None if it is missing or from another version."""
        with suppress(OSError, ValueError, TypeError, LookupError):
            raw = json.loads(folder.summary.read_text(encoding="utf-8"))
            failures = tuple(Failure(**failure) for failure in raw["failures"])
            lowest = raw.get("lowest") and Lowest(**raw["lowest"])
            totals = raw.get("totals") and Totals(**raw["totals"])
            return cls(**raw | {"failures": failures, "next": tuple(raw["next"]), "lowest": lowest, "totals": totals})
        return None

    def lines(self) -> list[str]:
        """The summary for a terminal: a label and a text per line."""
        rows = [*self._ending(), *self._data(), *self._learned(), *self._speed(), *self._memory(), *self._files()]
        rows += [*self._samples(), *self._missing(), *self._others()]
        rows += [("next" if n == 0 else "", command) for n, command in enumerate(self.next)]
        return [f"{label:<12}{text}".rstrip() for label, text in rows]

    def complaints(self) -> list[str]:
        """One line per failure, naming its worker; the cause comes first."""
        return [f"{failure.peer}: {failure.text}" for failure in _grouped(self.failures)]

    def _ending(self) -> list[tuple[str, str]]:
        simulated = " of simulated time" if self.world in ("virtual", "timing") else ""
        steps = f"{self.step:,} of {plural(self.steps, 'step')}" if self.steps else plural(self.step, "step")
        spent = f"{steps} in {clock(self.seconds)}{simulated}" if self.steps or self.step else "before the first step"
        rows = [(self.status, f"{spent}, {plural(self.workers, 'worker')}")]
        if (totals := self.totals) is not None and totals.seconds > self.seconds:
            moved = f"{size(totals.sent_bytes)} sent, {size(totals.received_bytes)} received"
            rows.append(("whole run", f"{clock(totals.seconds)}{simulated}, {moved}"))
        lost = names(sorted({failure.peer for failure in self.failures}))
        return rows + [("lost", f"{lost}; the others continued")] * (self.status == "done" and bool(lost))

    def _data(self) -> list[tuple[str, str]]:
        return [("" if n else "data", f"{label} {text}") for n, (label, text) in enumerate(data_rows(self.data))]

    def _learned(self) -> list[tuple[str, str]]:
        losses = [("held-out", self.held_out_loss), ("training", self.train_loss)]
        text = ", ".join(f"{name} {value:.4f}" for name, value in losses if value is not None)
        task = described_task(self.task)
        texts = [f"{text} {task.loss_unit} per {self.sample_name or task.sample_name or 'token'}"] if text else []
        if self.held_out_compressed_loss is not None:
            texts.append(f"held-out {self.held_out_compressed_loss:.4f} through the codec, which an export leaves out")
        if self.held_out_before is not None and self.step:
            after = "" if self.held_out_loss is None else f", {self.held_out_loss:.4f} after"
            texts.append(f"held-out {self.held_out_before:.4f} before training{after}")
        if self.held_out_sources:
            texts.append(f"held-out by source: {sources_text(self.held_out_sources)}")
        texts += [self.verdict, self._bits_per_byte()]
        rows = [("" if n else "loss", text) for n, text in enumerate(filter(None, texts))]
        if task.objective:
            rows = self._task_metrics()
        shares = [("held-out", self.held_out_accuracy), ("training", self.train_accuracy)]
        if text := ", ".join(f"{name} {share:.1%}" for name, share in shares if share is not None):
            rows.append(("accuracy", f"{text} {task.accuracy_meaning}".rstrip()))
        rows += self._overfitting()
        rows += [("" if n else "members", line) for n, line in enumerate(result_lines(self.held_out_members))]
        rows += [("" if n else "rounds", line) for n, line in enumerate(round_lines(self.member_rounds, self.rounds))]
        counts = {"drawn again after a failure": self.again, "trained twice during a network partition": self.twice}
        if text := ", ".join(f"{number:,} {what}" for what, number in counts.items() if number):
            rows += [("samples", text)]
        if self.privacy:
            rows += [
                (
                    "privacy",
                    f"{epsilon_text(self.privacy)} at δ {self.privacy['delta']:g}, the most that any member spent",
                )
            ]
            if "member_epsilon" in self.privacy:
                rows.append(("", f"ε {self.privacy['member_epsilon']:.3g} towards a member, which knows its own noise"))
        return rows

    def _bits_per_byte(self) -> str:
        if self.held_out_bits_per_byte is None:
            return ""
        before = "" if self.bits_per_byte_before is None else f", {self.bits_per_byte_before:.4f} before training"
        return f"held-out {self.held_out_bits_per_byte:.4f} bits per byte{before if self.step else ''}"

    def _task_metrics(self) -> list[tuple[str, str]]:
        return [
            (label, f"{'' if label == 'training' else 'held-out '}{metrics_text(values, self.task)}")
            for label, values in self.task_metrics.items()
        ]

    def _overfitting(self) -> list[tuple[str, str]]:
        if self.lowest is None or not (self.lowest.overfitted or self.best_checkpoint):
            return []
        objective = described_task(self.task).objective
        label = "overfitted" if self.lowest.overfitted else "best"
        return [
            ("" if n else label, line)
            for n, line in enumerate(overfitting_lines(self.lowest, self.best_checkpoint, objective))
        ]

    def _missing(self) -> list[tuple[str, str]]:
        if self.left_out:
            return [
                ("model", "not sent here; to get it, ask a member that has it to run `shoal join` with --serve"),
                ("", f"and then run: shoal join {quoted(self.folder)}"),
            ]
        if not self.missing:
            return []
        return [
            ("missing", f"{names(self.missing)} may not have the final model; they get it with `shoal join`"),
            ("", f"while you run: shoal join {quoted(self.folder)} --serve"),
        ]

    def _others(self) -> list[tuple[str, str]]:
        if self.ended_by:
            scope = except_for(self.unreached) if self.unreached else "for all members"
            return [("ended", f"by {self.ended_by}, {scope}")]
        if not self.end_command:
            return []
        return [
            ("others", "they go on; come back with the command below, also to get the model once they have finished"),
            ("", f"to stop them too: {self.end_command}"),
        ]

    def _samples(self) -> list[tuple[str, str]]:
        """With samples from before and after training, their common prompt is shown once."""
        texts = {"sample": self.sample} if self.sample else {}
        if self.sample and self.sample_before:
            before, after = (text.removeprefix(self.prompt) for text in (self.sample_before, self.sample))
            texts = {"prompt": self.prompt.strip(), "before": before, "after": after}
            texts = {label: text for label, text in texts.items() if self.prompt or label != "prompt"}
        quoted = {label: [("", f"| {printable(line)}") for line in text.split("\n")] for label, text in texts.items()}
        return [row for label, lines in quoted.items() for row in ((label, ""), *lines)]

    def _speed(self) -> list[tuple[str, str]]:
        moved = f"{size(self.sent_bytes)} sent, {size(self.received_bytes)} received"
        name = self.sample_name or described_task(self.task).sample_name
        rate = self.samples_per_s if name else self.tokens_per_s
        speed = "" if rate is None else f"{count(rate)} {name or 'input token'}s/s including start-up, "
        if self.targets_per_s:  # timing mode counts none
            speed = f"{rate_text(self.targets_per_s, self.task, name)} including start-up, "
        return [("speed", f"{speed}{moved}"), *self._work(), *self._pace()]

    def _work(self) -> list[tuple[str, str]]:
        rows = [("work", shares_text(self.work_shares, self.digests))] if self.work_shares else []
        if self.speed_up is not None:
            rows.append(("speed-up", speed_up_text(self.speed_up_range or [self.speed_up])))
            if self.unmeasured:
                rows.append(("", unmeasured_text(self.unmeasured)))
        return rows

    def _memory(self) -> list[tuple[str, str]]:
        return [("" if n else "memory", line) for n, line in enumerate(excess_lines(self.memory_above_plan))]

    def _pace(self) -> list[tuple[str, str]]:
        """A warning if this machine could not compute as fast as the devices in the cluster file."""
        slow = {peer: debt for peer, debt in self.pace_debt.items() if debt > PACE_DEBT_LIMIT}
        if not slow:
            return []
        worst = max(slow, key=lambda peer: slow[peer])
        return [
            (
                "pace",
                f"NOT KEPT by {len(slow)} of {plural(len(self.pace_debt), 'worker')}: on this machine {worst} took",
            ),
            ("", f"{slow[worst]:.0%} longer to compute than its device would; do not trust the times of this run"),
            ("", "(try slower devices in the cluster file, fewer workers or a smaller batch)"),
        ]

    def _files(self) -> list[tuple[str, str]]:
        kept = [("checkpoint", self.checkpoint)] if self.checkpoint else []
        if self.checkpoint and self.status != "done" and self.world != "joined":
            done = int(self.checkpoint.rpartition("-")[2])
            kept += [("", f"--resume goes on from there: {done:,} of {self.steps:,} steps are done")]
        opens = f"{self.timeline} (open it at ui.perfetto.dev)"
        return [*kept, ("timeline", opens), ("metrics", self.metrics)]


def summarize(
    progress: Progress,
    *,
    name: str,
    folder: RunFolder,
    world: World,
    outcomes: Mapping[str, Outcome],
    failures: Sequence[Failure] = (),
    exit_status: int = 0,
    checkpoint: str | None = None,
    command: str | Commands,
    pace_debt: Mapping[str, float] | None = None,
    memory_above_plan: Excess | None = None,
    step_flops: float | None = None,
) -> Summary:
    """Combine `progress` with the workers' outcomes.

    Args:
        checkpoint: the newest complete checkpoint in `folder`, for a run that ended without reporting one.
        command: that started the run, without options for resuming.
    """
    ends = [outcomes[peer] for peer in sorted(outcomes)]
    status: Literal["done", "stopped", "failed"] = "done"
    finished = bool(ends) and not failures and not any(e.is_unfinished for e in ends)  # a signal may end its serving
    if exit_status != 0 and not finished:
        stopped = any(e.stopped for e in ends) and not any(f.cause for f in failures)
        status = "stopped" if stopped or exit_status > 128 else "failed"
    held_out = next((e.eval_loss for e in ends if e.eval_loss is not None), progress.held_out)
    own_losses = [e.train_loss for e in ends if e.train_loss is not None]  # each over one worker's samples
    train_loss = fmean(own_losses) if progress.loss is None and own_losses else progress.loss
    step = max([progress.step, *(e.step for e in ends)])
    missed_last_steps = world in ("open", "joined") and progress.reported_step < step == progress.steps
    train_loss = None if missed_last_steps else train_loss
    seconds = max([progress.seconds, *(e.seconds for e in ends)])
    steps_per_s = max(0, step - progress.first_step) / seconds if seconds > 0 else 0.0
    kept = next((e.checkpoint for e in ends if e.checkpoint), None) or progress.checkpoint or checkpoint
    left_out = finished and all(e.left_out for e in ends)
    kept = None if left_out else kept  # an earlier checkpoint would be taken for the result
    history = History(folder)
    metrics = history.reported
    sent_bytes = sum(e.sent_bytes for e in ends) or progress.sent_bytes
    received_bytes = sum(e.received_bytes for e in ends) or progress.received_bytes
    before = progress.held_out_before or metrics.held_out.get(0)  # from an earlier session, if resumed
    before = progress.held_out_before if progress.held_out_members else before  # then of the same members
    only_baseline = step > 0 and not progress.held_out_step and held_out == progress.held_out_before
    compared = status != "failed" and before is None and not progress.pretrained
    commands = Commands(start=command) if isinstance(command, str) else command
    best = checkpoints.best_so_far(folder.checkpoints)
    lowest = earlier_lowest(metrics.comparable_held_out(), best)
    best_checkpoint = None
    if lowest is not None and best is not None and best.step in checkpoints.committed(folder.checkpoints)[:-1]:
        best_checkpoint = str(checkpoints.step_folder(folder.checkpoints, best.step))
    if lowest is not None and (lowest.overfitted or best_checkpoint):
        commands = replace(commands, may_train_longer=False)
    is_over = status == "done"
    if status == "stopped" and world not in ("open", "joined") and lowest is not None and lowest.overfitted:
        is_over = True  # resuming it would not help
    goes_on = status == "stopped" and any(e.goes_on for e in ends)
    ended_by = next((e.ended_by for e in ends if e.ended_by), "")
    alone = bool(ended_by) or (not goes_on and len(progress.peers) <= max(1, len(ends)))
    work = next((dict(e.work) for e in ends if e.work), progress.overall.flops)
    prompt, sample_before = _sample_before(progress, folder)
    task_metrics = {
        "before": metrics_in(metrics.fields["eval"].get(0, {}), progress.task),
        "after": progress.held_out_metrics if progress.held_out_step else {},
        "training": progress.metrics,
    }
    speed_up = progress.speed_up.over(seconds - progress.serving_s, step=step)
    return Summary(
        name=name,
        folder=str(folder.root),
        world=world,
        status=status,
        exit_status=exit_status,
        workers=len(progress.peers) or len(ends) + len(failures),
        step=step,
        steps=progress.steps,
        seconds=seconds,
        train_loss=train_loss,
        held_out_loss=None if only_baseline else held_out,
        held_out_compressed_loss=progress.held_out_compressed,
        held_out_bits_per_byte=None if only_baseline else progress.held_out_bits_per_byte,
        held_out_sources={} if only_baseline else progress.held_out_sources,
        bits_per_byte_before=metrics.fields["eval"].get(0, {}).get("bits_per_byte"),
        baselines=dict(progress.baselines),
        verdict=verdict(train_loss if held_out is None else held_out, progress.baselines) if compared else "",
        tokens_per_s=steps_per_s * progress.tokens_per_step or None,
        samples_per_s=steps_per_s * progress.samples_per_step or None,
        targets_per_s=_targets_per_s(progress, steps_per_s),
        sample_name=progress.sample_name,
        task=progress.task,
        train_accuracy=None if missed_last_steps else progress.accuracy,
        held_out_accuracy=None if only_baseline else progress.held_out_accuracy,
        sent_bytes=sent_bytes,
        received_bytes=received_bytes,
        totals=history.earlier + Totals(seconds, sent_bytes, received_bytes),
        flops=step_flops and step * step_flops,
        checkpoint=kept,
        timeline=str(folder.timeline),
        metrics=str(folder.metrics),
        sample=progress.sample,
        held_out_before=before,
        sample_before=sample_before,
        prompt=prompt,
        data=progress.data,
        digests={e.peer: e.digest for e in ends},
        failures=tuple(failures),
        privacy=progress.privacy,
        held_out_members={} if only_baseline else progress.held_out_members,
        next=_next(commands, folder, world, progress, kept, done=is_over, alone=alone),
        pace_debt=pace_debt or {},
        memory_above_plan=memory_above_plan or {},
        rounds=max([0, *(e.rounds for e in ends)]),
        member_rounds=next((e.member_rounds for e in ends), {}),
        missing=sorted({progress.overall.machines.get(peer, peer) for e in ends[:1] for peer in e.missing}),
        unreached=sorted({peer for e in ends for peer in e.unreached}),
        ended_by=progress.overall.machines.get(ended_by, ended_by),
        left_out=left_out,
        end_command=end(commands, folder) if goes_on else "",
        work_shares=Contributions(flops=work, machines=progress.overall.machines).shares,
        lowest=lowest,
        task_metrics={label: values for label, values in task_metrics.items() if values},
        best_checkpoint=best_checkpoint,
        speed_up=speed_up,
        speed_up_range=None if speed_up is None else [*progress.speed_up.range_of(speed_up)],
        unmeasured=progress.speed_up.unmeasured,
        again=max([progress.again, *(e.again for e in ends)]),
        twice=max([progress.twice, *(e.twice for e in ends)]),
    )


def _targets_per_s(progress: Progress, steps_per_s: float) -> float | None:
    """Steps since the last report count like the earlier ones."""
    steps = progress.target_steps
    return steps_per_s * progress.targets / steps if progress.targets and steps > 0 else None


def _sample_before(progress: Progress, folder: RunFolder) -> tuple[str, str | None]:
    """The prompt and the sample from before training. A resumed run has them in its previous summary, unless its data,
    and thus its prompt, has changed."""
    previous = Summary.read(folder) if progress.first_step and progress.sample_before is None else None
    if previous is None or (progress.sample and not progress.sample.startswith(previous.prompt)):
        return progress.prompt, progress.sample_before
    return previous.prompt, previous.sample_before


def data_rows(data: Any) -> list[tuple[str, str]]:
    """`Summary.data` as (label, text) rows; none if it is missing or malformed."""
    with suppress(LookupError, TypeError, ValueError, AttributeError):  # another member may have reported it
        return Accounting.from_json(data).rows() if data else []
    return []


def verdict(loss: float | None, table: Mapping[str, float]) -> str:
    """`loss` compared with n-gram baselines of the same corpus, in words; empty without either.

    A baseline is the entropy of the n-gram frequencies, so no bigram model reaches a loss below the bigram baseline.
    """
    if loss is None:
        return ""
    beaten = {name: value for name, value in table.items() if loss < value}
    groups = {"below": beaten, "not yet below": {name: value for name, value in table.items() if name not in beaten}}
    return "; ".join(
        f"{relation} the corpus's baseline{'s' * (len(group) > 1)}: {baselines(group)}"
        for relation, group in groups.items()
        if group
    )


def _next(
    commands: Commands,
    folder: RunFolder,
    world: World,
    progress: Progress,
    checkpoint: str | None,
    *,
    done: bool,
    alone: bool,
) -> tuple[str, ...]:
    if world == "timing":
        return (commands.start.replace(" --timing", ""),)
    if progress.privacy and progress.privacy["exhausted"]:
        return (export(commands, folder, checkpoint),) if checkpoint else ()
    state: dict[str, Any] = {"done": done, "steps": progress.steps, "checkpoint": checkpoint}
    if world in ("open", "joined"):
        return after_elastic_run(commands, folder, **state, hosted=world == "open", alone=alone)
    return after_fixed_run(commands, folder, **state, pretrained=progress.pretrained)


def _grouped(failures: Sequence[Failure]) -> list[Failure]:
    """Merge failures with the same text, such as a data file that no worker finds."""
    by_text: dict[str, list[Failure]] = {}
    for failure in failures:
        by_text.setdefault(failure.text, []).append(failure)
    return [replace(same[0], peer=names(f.peer for f in same)) for same in by_text.values()]
