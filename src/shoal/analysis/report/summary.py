"""The end of a run: what came of it, where things lie, and what to type next. Also written to ``summary.json``."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Literal

from shoal.analysis.report.progress import Progress
from shoal.runtime.launch.messages import Failure
from shoal.runtime.worker import Outcome, RunFolder
from shoal.utils.files import write_whole
from shoal.utils.text import baselines, clock, count, size, to_json

World = Literal["processes", "lab", "virtual", "timing", "open", "joined"]
PACE_DEBT_LIMIT = 0.02
"""Beyond this share, a lab's figures of time are those of this machine, not of the cluster's devices."""

_MEANING = {
    "unigram": "how often each token occurs",
    "bigram": "how often each token follows the one before it",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """What a run came to. Losses are nats per token; `seconds` is the world's time; `next` are commands to type.

    `pace_debt`: in a lab, by which share each worker's computations took longer than on its device. `again`: samples
    that were lost with a worker and drawn again; `twice`: those that two halves of an open run have both seen.
    `held_out_before` and `sample_before` are of a pretrained model before the first step; samples begin with `prompt`.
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

    def write(self, folder: RunFolder) -> None:
        """Write ``summary.json``, whole or not at all."""
        write_whole(folder.summary, to_json(asdict(self), indent=1) + "\n")

    @classmethod
    def read(cls, folder: RunFolder) -> Summary | None:
        """What `write` wrote; None if there is nothing, or nothing of this version."""
        with suppress(OSError, ValueError, TypeError, LookupError):
            raw = json.loads(folder.summary.read_text(encoding="utf-8"))
            failures = tuple(Failure(**failure) for failure in raw["failures"])
            return cls(**raw | {"failures": failures, "next": tuple(raw["next"])})
        return None

    def lines(self) -> list[str]:
        """The summary for a terminal, a label and a text per line."""
        rows = [*self._ending(), *self._learned(), *self._speed(), *self._files()]
        rows += self._samples()
        rows += [("next" if n == 0 else "", command) for n, command in enumerate(self.next)]
        return [f"{label:<12}{text}".rstrip() for label, text in rows]

    def complaints(self) -> list[str]:
        """What went wrong, the cause first: a line per failure that names its worker."""
        return [f"{failure.peer}: {failure.text}" for failure in _grouped(self.failures)]

    def _ending(self) -> list[tuple[str, str]]:
        virtual = " of virtual time" if self.world in ("virtual", "timing") else ""
        spent = f"{self.step:,} of {self.steps:,} steps in {clock(self.seconds)}{virtual}"
        rows = [(self.status, f"{spent if self.steps else 'before the first step'}, {self.workers} workers")]
        lost = ", ".join(sorted({failure.peer for failure in self.failures}))
        return rows + [("lost", f"{lost}; the others continued")] * (self.status == "done" and bool(lost))

    def _learned(self) -> list[tuple[str, str]]:
        losses = [("held-out", self.held_out_loss), ("training", self.train_loss)]
        said = ", ".join(f"{name} {value:.4f}" for name, value in losses if value is not None)
        rows = [("loss", f"{said} nats per token")] if said else []
        if self.held_out_before is not None and self.step:
            rows += [("" if rows else "loss", f"held-out {self.held_out_before:.4f} before training")]
        if self.verdict:
            rows += [("" if rows else "loss", self.verdict)]
        counts = {"drawn again, as their worker was lost": self.again, "seen by two halves of the run": self.twice}
        if said := ", ".join(f"{number:,} {what}" for what, number in counts.items() if number):
            rows += [("samples", said)]
        return rows

    def _samples(self) -> list[tuple[str, str]]:
        """Where there is one from before training too, their prompt is shown once."""
        texts = {"sample": self.sample} if self.sample else {}
        if self.sample and self.sample_before:
            before, after = (text.removeprefix(self.prompt) for text in (self.sample_before, self.sample))
            texts = {"prompt": self.prompt.strip(), "before": before, "after": after}
        quoted = {label: [("", f"| {_harmless(line)}") for line in text.split("\n")] for label, text in texts.items()}
        return [row for label, lines in quoted.items() for row in ((label, ""), *lines)]

    def _speed(self) -> list[tuple[str, str]]:
        moved = f"{size(self.sent_bytes)} sent, {size(self.received_bytes)} received"
        speed = f"{count(self.tokens_per_s)} tokens/s, " if self.tokens_per_s is not None else ""
        return [("speed", f"{speed}{moved}"), *self._pace()]

    def _pace(self) -> list[tuple[str, str]]:
        """A warning, if this machine could not compute as fast as the devices in the cluster file."""
        slow = {peer: debt for peer, debt in self.pace_debt.items() if debt > PACE_DEBT_LIMIT}
        if not slow:
            return []
        worst = max(slow, key=lambda peer: slow[peer])
        return [
            ("pace", f"NOT KEPT by {len(slow)} of {len(self.pace_debt)} workers: on this machine {worst} took"),
            ("", f"{slow[worst]:.0%} longer to compute than its device would; do not trust the times of this run"),
            ("", "(slower devices in the cluster file, fewer workers or a smaller batch would be kept)"),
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
    command: str,
    pace_debt: Mapping[str, float] | None = None,
) -> Summary:
    """Put together what `progress` saw and what the workers ended with.

    Args:
        checkpoint: the newest whole checkpoint in `folder`, for a run that did not live to name its own.
        command: the one that started the run, without options for resuming.
    """
    ends = [outcomes[peer] for peer in sorted(outcomes)]
    status: Literal["done", "stopped", "failed"] = "done"
    if exit_status != 0:
        stopped = any(end.stopped for end in ends) and not any(f.cause for f in failures)
        status = "stopped" if stopped or exit_status > 128 else "failed"
    held_out = next((e.eval_loss for e in ends if e.eval_loss is not None), progress.held_out)
    train_loss = next((e.train_loss for e in ends if e.train_loss is not None), progress.loss)
    step = max([progress.step, *(e.step for e in ends)])
    seconds = max([progress.seconds, *(e.seconds for e in ends)])
    done = (step - progress.first_step) * progress.tokens_per_step
    kept = next((e.checkpoint for e in ends if e.checkpoint), None) or progress.checkpoint or checkpoint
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
        held_out_loss=held_out,
        baselines=dict(progress.baselines),
        verdict="" if status == "failed" else verdict(train_loss if held_out is None else held_out, progress.baselines),
        tokens_per_s=done / seconds if seconds > 0 and done > 0 else None,
        sent_bytes=sum(e.sent_bytes for e in ends) or progress.sent_bytes,
        received_bytes=sum(e.received_bytes for e in ends) or progress.received_bytes,
        checkpoint=kept,
        timeline=str(folder.timeline),
        metrics=str(folder.metrics),
        sample=progress.sample,
        held_out_before=progress.held_out_before,
        sample_before=progress.sample_before,
        prompt=progress.prompt,
        digests={e.peer: e.digest for e in ends},
        failures=tuple(failures),
        next=(
            _next_open(status, folder, world, command, progress.steps, kept, alone=len(progress.peers) <= len(ends))
            if world in ("open", "joined")
            else _next(status, folder, world, command, progress.steps, kept)
        ),
        pace_debt=pace_debt or {},
        again=max([progress.again, *(e.again for e in ends)]),
        twice=max([progress.twice, *(e.twice for e in ends)]),
    )


def verdict(loss: float | None, table: Mapping[str, float]) -> str:
    """`loss` next to what trivial models reach on the same corpus, in words; empty where there is nothing to say.

    A baseline is the entropy of a table of frequencies: no table of pairs reaches a loss below the bigram's.
    """
    if loss is None or not table:
        return ""
    beside = f"the corpus's {baselines(table).replace(', ', ' and ')}"
    beaten = [name for name, value in table.items() if loss < value]
    if not beaten:
        easiest = max(table, key=lambda name: table[name])
        return f"not yet below {beside}: it knows less than {_meaning(easiest)}"
    if len(beaten) == len(table):
        hardest = min(table, key=lambda name: table[name])
        return f"below {beside}: it knows more than {_meaning(hardest)}"
    best = min(beaten, key=lambda name: table[name])
    missed = min(set(table) - set(beaten), key=lambda name: -table[name])
    return f"next to {beside}: it knows more than {_meaning(best)}, not yet {_meaning(missed)}"


def _harmless(line: str) -> str:
    """A line that a model wrote, without characters that would do something to the terminal."""
    return "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in line.expandtabs(4))


def _meaning(baseline: str) -> str:
    return _MEANING.get(baseline, f"the {baseline} baseline")


def _next(
    status: str, folder: RunFolder, world: World, command: str, steps: int, checkpoint: str | None
) -> tuple[str, ...]:
    replay = f"shoal replay {shlex.quote(str(folder.root))}"
    if world == "timing":
        return (command.replace(" --timing", ""),)
    resume = f"{command} --resume"
    if status == "done":
        return (f"{resume} --steps {2 * steps}", replay) if checkpoint and steps else (replay,)
    return (resume, replay) if checkpoint else (replay,)


def _next_open(
    status: str, folder: RunFolder, world: World, command: str, steps: int, checkpoint: str | None, *, alone: bool
) -> tuple[str, ...]:
    """Args: alone: nobody else is in the run."""
    if status == "done" and world == "joined":
        return (f"shoal export {shlex.quote(str(folder.root))}",) if checkpoint else ()
    if world == "joined" and not checkpoint:
        return (f"shoal join {shlex.quote(str(folder.root))}",)
    if world == "joined":
        command = f"shoal host {shlex.quote(str(folder.job))}"
    resume = f"{command} --resume" if checkpoint else command
    if status == "done":
        return (f"{resume} --steps {2 * steps}",) if checkpoint else ()
    if alone:
        return (resume,)
    back = f"shoal join {shlex.quote(str(folder.root))}"
    return (back, f"{resume}    # if nobody is left") if checkpoint else (back,)


def _grouped(failures: Sequence[Failure]) -> list[Failure]:
    """One failure for all workers that say the same (a data file that none of them finds)."""
    by_text: dict[str, list[Failure]] = {}
    for failure in failures:
        by_text.setdefault(failure.text, []).append(failure)
    return [replace(same[0], peer=", ".join(f.peer for f in same)) for same in by_text.values()]
