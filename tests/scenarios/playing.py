"""Plays scripts side by side, each in a process with a network and mounts of its own."""

from __future__ import annotations

import gc
import importlib
import json
import os
import resource
import shutil
import signal
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import NoReturn

import torch
import typer.main

from shoal.utils import prctl

from . import actions, ending, materials, system
from .machines import DUMP_STACKS
from .pace import STALL_S
from .scripts import LEAST_ACTIONS, UNCOUNTED, Script
from .session import Inconclusive, Session, Violation

PRELOADED = """
    torch._dynamo torch.export._trace rich._emoji_codes
    shoal.launcher.internal.fixed shoal.launcher.internal.elastic shoal.launcher.internal.finetuning
    shoal.cli.conversation shoal.core.graph.choice shoal.core.graph.modules.module_graph
    shoal.processes.session shoal.club.hosting shoal.club.member
    shoal.preparation.finetuning shoal.inference.answering
    shoal.launcher.lending shoal.launcher.borrowing
"""
"""Modules that commands import on demand."""
HURRIED_S = 0.5


@dataclass(kw_only=True)
class Result:
    """The outcome of a scenario: "passed", "failed", "inconclusive", or "error" for a fault of the tester.

    Args:
        actions: those that took effect.
        checks: the optional checks that applied.
    """

    name: str
    kind: str
    outcome: str = "error"
    reason: str = ""
    actions: list[str] = field(default_factory=list)
    checks: list[str] = field(default_factory=list)
    seconds: float = 0.0
    cpu_seconds: float = 0.0


def play_all(scripts: Sequence[Script], out: Path, *, jobs: int, patience_s: float) -> Iterator[Result]:
    """Yields the results as the scenarios end. Each has the folder ``out/NAME``."""
    shared = out / f"shared-{os.getpid()}"
    _prepare(shared)
    waiting = list(scripts)
    playing = dict[int, Script]()
    try:
        while waiting or playing:
            while waiting and len(playing) < jobs:
                script = waiting.pop(0)
                shutil.rmtree(out / script.name, ignore_errors=True)
                (out / script.name).mkdir()
                if (pid := os.fork()) == 0:
                    _play_isolated(script, out / script.name, shared, patience_s)
                playing[pid] = script
            script = playing.pop(os.wait()[0])
            yield _read_result(script, out / script.name)
    finally:
        system.signal_all(list(playing), signal.SIGKILL)
        shutil.rmtree(shared)


def _prepare(shared: Path) -> None:
    """Do once what every command would do: importing takes longer than all else in a scenario."""
    torch.set_num_threads(1)
    for name in PRELOADED.split():
        with suppress(ImportError):  # an earlier release may be under test
            importlib.import_module(name)
    materials.write_model(shared / "model")
    _show_total_traffic()
    commands = typer.main.get_command(importlib.import_module("shoal.cli.main").app)
    typer.main.get_command = lambda app: commands
    gc.collect()
    gc.freeze()


def _show_total_traffic() -> None:
    """Progress lines with the traffic of all members, not of their own machine, show who trains together."""
    progress = importlib.import_module("shoal.analysis.report.progress").Progress
    update = progress.__call__

    def with_totals(self, report):
        fields = {name: value for name, value in report.fields.items() if not name.startswith("local_")}
        update(self, replace(report, fields=fields))

    progress.__call__ = with_totals


def _prefer_deltas() -> None:
    """At full speed a tiny model is trained soonest by one member, which would stream nothing."""
    tuner = importlib.import_module("shoal.elastic.replicas.tuning").Tuner
    rank = tuner._rank
    tuner._rank = lambda self, each: rank(self, each) + (0.0 if "period" in each.method.options else 1e6)


def _read_result(script: Script, root: Path) -> Result:
    try:
        return Result(**json.loads((root / "result.json").read_text()))
    except OSError:
        return Result(name=script.name, kind=script.kind, reason="the scenario's process has died")


def _play_isolated(script: Script, root: Path, shared: Path, patience_s: float) -> NoReturn:
    try:
        prctl.end_with_parent()
        prctl.adopt_orphans()
        system.isolate()
        if script.streams:
            _prefer_deltas()
        began = time.monotonic()
        (root / "script.toml").write_text(script.to_toml())
        session = Session(script, root, shared / "model", patience_s)
        with session.network:
            result = _play(session, shared / "references")
        system.end_descendants()
        usages = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
        result.cpu_seconds = round(sum(usage.ru_utime + usage.ru_stime for usage in usages), 1)
        result.seconds = round(time.monotonic() - began, 1)
        (root / "result.json").write_text(json.dumps(asdict(result)))
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(0)


def _play(session: Session, references: Path) -> Result:
    result = Result(name=session.script.name, kind=session.script.kind)
    try:
        _act(session, result.actions)
        session.log("all return")
        result.checks = ending.finish(session, references)
        if len(result.actions) < LEAST_ACTIONS:
            raise Inconclusive(f"only {len(result.actions)} actions took effect")
        if session.script.streams and ending.STREAMED not in result.checks:
            raise Inconclusive(f"deltas were streamed in fewer than {ending.STREAMED_STEPS} steps")
        result.outcome = "passed"
    except Violation as violation:
        result.outcome = "failed"
        result.reason = str(violation)
    except Inconclusive as reason:
        result.outcome = "inconclusive"
        result.reason = str(reason)
    except Exception:
        result.reason = traceback.format_exc()
    session.log(f"{result.outcome} {result.reason}")
    if result.outcome != "passed":
        _keep_evidence(session)
    return result


def _act(session: Session, effective: list[str]) -> None:
    actions.host(session)
    script = session.script
    for number, action in enumerate([*script.actions, *script.reserve]):
        session.actions_left = max(len(script.actions) - number, LEAST_ACTIONS - len(effective))
        if session.actions_left <= 0:
            break
        session.log(str(action))
        if not actions.BY_VERB[action.verb](session, session.members[action.member], action.argument):
            session.log("    no effect")
            continue
        if action.verb not in UNCOUNTED:
            effective.append(str(action))
        if action.hurried:
            session.pause(HURRIED_S)
            continue
        if action.verb == "suspend":
            session.pause(STALL_S)
        if action.verb not in ("export", "move", "free") and not session.settle():
            actions.await_workers(session)
    session.actions_left = 0


def _keep_evidence(session: Session) -> None:
    """Copy the homes, whose disks vanish with the scenario, after the remaining processes have shown their stacks."""
    for member in session.members.values():
        member.machine.free()
    system.signal_all(system.descendants(os.getpid()), DUMP_STACKS)
    time.sleep(1.0)
    system.end_descendants()
    with suppress(shutil.Error):  # sockets and pipes
        shutil.copytree(session.root / "homes", session.root / "kept-homes", symlinks=True)
