"""Progress while a run goes on: a live display on a terminal, a line per report elsewhere, or JSON lines.

`Progress` keeps what the leader's reports said; the displays only show it, and the summary is made from it.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, TextIO

from rich.console import Console, Group
from rich.live import Live as RichLive
from rich.progress_bar import ProgressBar
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from shoal.runtime.worker import Report
from shoal.utils.text import baselines, clock, count, nats, size, to_json
from shoal.utils.units import show_seconds

UNPRINTED = ("sample", "done", "members", "refused")
"""Reports that may give no line."""


@dataclass(slots=True, kw_only=True)
class Progress:
    """What is known of a run, from its leader's reports. Losses are nats per token, `seconds` the world's time.

    Args:
        clock: wall clock in seconds, from which the time left is computed.
    """

    clock: Callable[[], float] = time.monotonic
    peers: tuple[str, ...] = ()
    steps: int = 0
    first_step: int = 0
    step: int = 0
    parameters: int = 0
    tokens_per_step: int = 0
    loss: float | None = None
    held_out: float | None = None
    held_out_step: int | None = None
    baselines: Mapping[str, float] = field(default_factory=dict)
    tokens_per_s: float | None = None
    sent_bytes: int = 0
    received_bytes: int = 0
    seconds: float = 0.0
    checkpoint: str | None = None
    sample: str | None = None
    held_out_before: float | None = None
    sample_before: str | None = None
    """Both of a pretrained model, before the first step."""
    prompt: str = ""
    started: float | None = None
    waiting: str = ""
    """Why this member of a pooled run does not train at the moment."""
    again: int = 0
    """Samples that were lost with a worker, and drawn again."""
    twice: int = 0
    """Samples that two halves of the run have both seen."""
    refused: dict[str, str] = field(default_factory=dict)
    """Whose contributions were left out, and who said so first."""

    def __call__(self, report: Report) -> None:
        """Take in what `report` says."""
        fields = report.fields
        match report.kind:
            case "start":
                self.started = self.clock()
                self.peers = tuple(fields["peers"])
                self.steps, self.first_step, self.step = fields["steps"], fields["first_step"], fields["first_step"]
                self.parameters, self.tokens_per_step = fields["parameters"], fields["tokens_per_step"]
                self.baselines = fields.get("baselines") or {}
            case "step":
                self.step, self.loss, self.tokens_per_s = fields["step"], fields["loss"], fields["tokens_per_s"]
                self.sent_bytes, self.received_bytes = fields["sent_bytes"], fields["received_bytes"]
                self.seconds = fields["seconds"]
            case "eval":
                self.held_out, self.held_out_step = fields["loss"], fields["step"]
                self.held_out_before = self.held_out_before if fields["step"] else fields["loss"]
                self.baselines = fields.get("baselines") or self.baselines
            case "checkpoint":
                self.checkpoint = fields["path"]
            case "sample" if fields.get("step") == 0:
                self.sample_before, self.prompt = fields["text"], fields["prompt"]
            case "sample":
                self.sample = fields["text"]
            case "done":
                self.step, self.seconds = fields["step"], fields["seconds"]
            case "members":
                self.peers, self.again, self.twice = tuple(fields["peers"]), fields["again"], fields["twice"]
            case "plan":
                self.started, self.waiting = self.started or self.clock(), ""
                self.steps, self.step = fields["steps"], fields["step"]
            case "waiting":
                self.steps, self.waiting = fields["steps"], fields["text"]
            case "refused":
                self.refused.setdefault(fields["source"], fields["by"])
            case "stopping" | "compression" | "drifting" | "untrained" | "note" | "unsaved":
                pass

    @property
    def activity(self) -> str:
        """What the workers are doing, as far as their reports tell."""
        if self.waiting:
            return self.waiting
        if self.started is None:
            return "starting the workers and loading the model"
        if self.step >= self.steps:
            return "evaluating and saving"
        return f"working, {self.step} of {self.steps} steps reported"

    @property
    def time_left(self) -> float | None:
        """Wall-clock seconds to the last step at the speed so far, or None before the first report of a step."""
        done = self.step - self.first_step
        if self.started is None or done <= 0:
            return None
        return (self.clock() - self.started) / done * (self.steps - self.step)


class Display(ExitStack):
    """Shows the reports of one run. Entered while the run goes on; leaves the terminal as a line-by-line one."""

    def __init__(self, progress: Progress) -> None:
        super().__init__()
        self.progress = progress

    def __call__(self, report: Report) -> None:
        """Show `report`, which `progress` has taken in already."""
        raise NotImplementedError

    def note(self, text: str) -> None:
        """Say something beside the reports (where the run's folder is)."""
        raise NotImplementedError


class JsonLines(Display):
    """One JSON object per report and nothing else, for scripts."""

    def __init__(self, progress: Progress, out: TextIO | None = None) -> None:
        super().__init__(progress)
        self._out = out

    def __call__(self, report: Report) -> None:
        self.write({"kind": report.kind, **report.fields})

    def note(self, text: str) -> None:
        """Scripts find what is said here in the last line, the summary."""

    def write(self, line: Mapping[str, Any]) -> None:
        json_line(line, self._out)


def json_line(said: Mapping[str, Any], out: TextIO | None = None) -> None:
    """Write an object as a line, in one piece: other threads write theirs at any moment."""
    there = sys.stdout if out is None else out
    there.write(f"{to_json(said)}\n")
    there.flush()


class Plain(Display):
    """One line per report, for logs and pipes."""

    def __init__(self, progress: Progress, console: Console) -> None:
        super().__init__(progress)
        self._console = console

    def __call__(self, report: Report) -> None:
        line = _line(report, self.progress)
        if line:
            self.note(line)

    def note(self, text: str) -> None:
        self._console.print(text, markup=False, highlight=False, soft_wrap=True)


class Live(Plain):
    """A bar with the latest figures at the bottom of a terminal; what is worth keeping scrolls above it."""

    def __init__(self, progress: Progress, console: Console) -> None:
        super().__init__(progress, console)
        self._spinner = Spinner("dots", Text("starting the workers …", style="dim"))
        self._live = RichLive(console=console, get_renderable=self._render, refresh_per_second=4, transient=True)

    def __enter__(self) -> Live:
        self.enter_context(self._live)
        return self

    def __call__(self, report: Report) -> None:
        if report.kind != "step":
            super().__call__(report)

    def _render(self) -> Group:
        p = self.progress
        if p.started is None:
            return Group(self._spinner)
        left = p.time_left
        head = Table.grid(padding=(0, 2))
        head.add_row(
            Text(f"step {p.step}/{p.steps}", style="bold"),
            ProgressBar(total=max(1, p.steps), completed=p.step, width=40),
            Text("" if left is None else f"{clock(left)} left"),
            Text(f"{clock(p.clock() - p.started)} elapsed", style="dim"),
        )
        figures = Table.grid(padding=(0, 2))
        figures.add_row("loss", Text(nats(p.loss), style="bold"), "held-out", nats(p.held_out), baselines(p.baselines))
        figures.add_row("speed", _speed(p), "sent", size(p.sent_bytes), f"received {size(p.received_bytes)}")
        return Group(head, figures)


def display(progress: Progress, *, as_json: bool = False, console: Console | None = None) -> Display:
    """The display for where standard output goes: JSON lines if asked, live on a terminal, else plain lines."""
    if as_json:
        return JsonLines(progress)
    console = console or Console()
    return Live(progress, console) if console.is_terminal else Plain(progress, console)


def _speed(p: Progress) -> str:
    """Tokens per second, or, where no tokens are counted (timing mode), how long a step takes."""
    if p.tokens_per_s:
        return f"{count(p.tokens_per_s)} tokens/s"
    return f"{show_seconds(p.seconds / p.step)} per step" if p.step and p.seconds else "–"


def _line(report: Report, p: Progress) -> str:
    """The line that says what `report` says; empty where the summary will say it."""
    fields = report.fields
    match report.kind:
        case "start":
            where = f", from step {p.first_step}" if p.first_step else ""
            work = f"{p.parameters:,} parameters, {p.steps:,} steps of {p.tokens_per_step:,} tokens"
            return f"{len(p.peers)} worker{'s' * (len(p.peers) != 1)}, {work}{where}"
        case "step":
            left = f"  {clock(p.time_left)} left" if p.time_left is not None else ""
            moved = f"sent {size(p.sent_bytes)}  received {size(p.received_bytes)}"
            loss = f"loss {nats(p.loss)}  " if p.loss is not None else ""
            return f"step {p.step}/{p.steps}  {loss}{_speed(p)}  {moved}{left}"
        case "eval":
            beside = f"  ({baselines(p.baselines)})" if p.baselines else ""
            if fields.get("consensus"):
                beside += f"  consensus distance {fields['consensus']:.3g} ({fields['drift']:.2%})"
            return f"step {fields['step']}/{p.steps}  held-out loss {nats(fields['loss'])}{beside}"
        case "refused" if p.refused.get(fields["source"]) != fields["by"]:
            return ""
        case "compression" | "drifting" | "untrained" | "note" | "unsaved" | "refused":
            return f"step {fields['step']}/{p.steps}  {fields['text']}"
        case "waiting":
            return fields["text"]
        case "plan":
            back = f", {fields['rolled_back']} steps are repeated" if fields["rolled_back"] else ""
            held = [f"  {peer}  {layers}" for peer, layers in fields["layers"].items()]
            held += [f"  {peer}  spare" for peer in fields["spares"]]
            return "\n".join([f"step {fields['step']}/{p.steps}  plan {fields['epoch']}{back}", *held])
        case "checkpoint":
            return f"step {fields['step']}/{p.steps}  checkpoint {fields['path']}"
        case "stopping":
            return f"asked to stop: all workers have stopped after step {fields['step']}"
        case "sample" | "done" | "members":  # who is connected is told by whoever connects them
            return ""
