"""Step times, bytes and losses from the folder of a real or simulated run.

The source is each worker's event log and spans of the newest session, which also survive a kill. Missing, empty or torn
data is left out and noted.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.analysis.explain.epochs import epochs_of
from shoal.analysis.report.journal import current_summary, is_running
from shoal.analysis.report.lanes import Step, timed_steps, valid_spans
from shoal.analysis.report.memory import peak_memory
from shoal.analysis.report.metrics import Reported, reported
from shoal.analysis.report.summary import PACE_DEBT_LIMIT
from shoal.analysis.steps import WARMUP, StepTable
from shoal.errors import UserError
from shoal.processes.log_reader import SIMULATED, UNKNOWN, Logs
from shoal.runtime.worker import RunFolder
from shoal.utils.trace import Event

RUNNING = "running"


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """The measurements of one run. Times are virtual if it was simulated.

    Args:
        world: ``processes``, ``lab``, ``virtual``, ``timing``, ``open``, ``joined`` or ``unknown``.
        status: from the summary; else ``"running"``, or ``"unknown"`` if the run ended without writing one.
        job: dotted key → value from the run's own job file, which lists every key.
        cluster: the same from its cluster file, e.g. ``device[a].speed``.
        peers: the workers that log into this folder.
        steps: logged by at least one worker in the newest session.
        losses: step → worker → (summed loss, weight); empty in timing mode.
        held_out: step → held-out loss in nats per token.
        timed: worker → step → its breakdown, without each worker's first `WARMUP` steps.
        memory: worker → peak bytes used for training, on its accelerator or else in main memory.
        interrupted: see `StepTable.interrupted`.
        spans: their number; `empty_spans` of them have no duration.
        notes: gaps and oddities of the logs.
    """

    folder: str
    world: str
    status: str
    cluster_name: str
    job: Mapping[str, Any]
    cluster: Mapping[str, Any]
    peers: tuple[str, ...]
    steps: tuple[int, ...]
    losses: Mapping[int, Mapping[str, tuple[float, float]]]
    held_out: Mapping[int, float]
    timed: Mapping[str, Mapping[int, Step]]
    memory: Mapping[str, int]
    interrupted: frozenset[int]
    spans: int
    empty_spans: int
    notes: tuple[str, ...]

    @property
    def simulated(self) -> bool:
        return self.world in SIMULATED

    @property
    def timed_steps(self) -> frozenset[int]:
        """Steps that at least one worker timed."""
        return frozenset(step for steps in self.timed.values() for step in steps)


def summarise(folder: RunFolder, logs: Logs | None = None, shown: Reported | None = None) -> Measured:
    """Read the newest session of a run.

    Args:
        logs, shown: of `folder`, if they have been read already.

    Raises:
        UserError: `folder` is not a run folder.
    """
    logs = logs or logs_of(folder)
    table, world = StepTable(logs.events), logs.world()
    steps = sorted(table.ended)
    summary = current_summary(folder, logs.summary(), max(steps, default=-1) + 1)
    notes = [*_gaps(logs, table)]
    status = RUNNING if is_running(folder) else str(summary.get("status", UNKNOWN))
    if status == UNKNOWN:
        notes.append("no summary of the newest session: killed, or still running")
    timed = timed_steps(logs, table, notes)
    if steps and not any(timed.values()):
        notes.append(f"nothing to time: no worker logged more than the {WARMUP} steps of warm-up")
    spans = [span for own in logs.spans.values() for span in valid_spans(own)]
    return Measured(
        folder=str(folder.root),
        world="timing" if world == "virtual" and steps and not table.with_loss else world,
        status=status,
        cluster_name=logs.prepared.cluster.name,
        job=flat(_toml(folder.job)),
        cluster=flat(_toml(folder.cluster)),
        peers=logs.peers,
        steps=tuple(steps),
        losses={step: _losses(table, step) for step in table.with_loss},
        held_out=(shown or reported(folder)).held_out or _held_out_at_end(summary),
        timed=timed,
        memory=peak_memory(logs.events),
        interrupted=table.interrupted(logs.prepared.job),
        spans=len(spans),
        empty_spans=sum(span.stop <= span.start for span in spans),
        notes=tuple(notes),
    )


run_folder = RunFolder.at


def flat(value: Any, prefix: str = "") -> dict[str, Any]:
    """Flatten tables to dotted keys. Entries of an array of tables are keyed by name: ``device[a].speed``."""
    if isinstance(value, Mapping) and value:
        below = {f"{prefix}.{name}".removeprefix("."): inner for name, inner in value.items()}
        return {key: v for name, inner in below.items() for key, v in flat(inner, name).items()}
    if isinstance(value, list) and value and all(isinstance(entry, Mapping) for entry in value):
        named = {f"{prefix}[{_entry_name(entry, n)}]": entry for n, entry in enumerate(value)}
        return {key: v for name, entry in named.items() for key, v in flat(entry, name).items()}
    return {prefix: value}


def _entry_name(entry: Mapping[str, Any], number: int) -> str:
    if "from" in entry and "to" in entry:
        return f"{entry['from']} to {entry['to']}"
    return str(entry.get("name", number))


def logs_of(folder: RunFolder, *, most_spans: int | None = None) -> Logs:
    """`Logs`, with a readable error.

    Raises:
        UserError: `folder` is not a run folder, or its files are damaged.
    """
    try:
        return Logs(folder, most_spans=most_spans)
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        hint = "name another run; this one's job.toml, cluster.toml or plan.json is truncated or was edited"
        raise UserError(f"cannot be read as a run ({error})", file=str(folder.root), hint=hint) from error


def _toml(path: Path) -> dict[str, Any]:
    return tomllib.loads(path.read_text(encoding="utf-8"))


def _losses(table: StepTable, step: int) -> dict[str, tuple[float, float]]:
    rows = ((peer, own[step]) for peer, own in table.rows.items() if step in own)
    return {peer: (row.loss, row.weight) for peer, row in rows if row.weight > 0}


def _gaps(logs: Logs, table: StepTable) -> Iterator[str]:
    """Notes on missing steps, failed workers, and workers that could not keep their device's pace."""
    last, epochs = max(table.ended, default=0), epochs_of(logs)
    spares = epochs[-1].spares if epochs else ()
    for peer, rows in table.rows.items():
        if not rows and peer not in spares:
            yield f"{peer} logged no step in the newest session ({_what_is_wrong(logs.folder.events(peer))})"
        elif rows and max(rows) < last:
            yield f"{peer} logged nothing after step {max(rows)}, others went on to step {last}"
    lost = {str(e.fields.get("peer")) for events in logs.events.values() for e in events if e.kind == "peer-lost"}
    yield from (f"{peer} was lost" for peer in sorted(lost))
    debts = pace_debts(logs.events)
    worst = max(debts, key=lambda peer: debts[peer], default=None)
    if worst is not None and debts[worst] > PACE_DEBT_LIMIT:
        yield f"the pace was not kept: {worst} computed {debts[worst]:.0%} longer than its device would"


def _what_is_wrong(path: Path) -> str:
    name = f"{path.parent.name}/{path.name}"
    if not path.exists():
        return f"{name} is missing"
    return f"{name} has none" if path.stat().st_size else f"{name} is empty"


def pace_debts(logs: Mapping[str, Sequence[Event]]) -> dict[str, float]:
    """Paced worker → the fraction by which it computed longer than its emulated device would."""
    paces = {peer: event.fields for peer, events in logs.items() for event in events if event.kind == "pace"}
    pairs = {peer: (fields.get("debt_s"), fields.get("asked_s")) for peer, fields in paces.items()}
    valid = {peer: pair for peer, pair in pairs.items() if all(isinstance(part, int | float) for part in pair)}
    return {peer: owed / asked for peer, (owed, asked) in valid.items() if asked}


def _held_out_at_end(summary: Mapping[str, Any]) -> dict[int, float]:
    loss = summary.get("held_out_loss")
    return {int(summary.get("step", 0)): float(loss)} if isinstance(loss, int | float) else {}
