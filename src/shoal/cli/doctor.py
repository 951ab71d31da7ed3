"""``shoal doctor``: check this machine, or the network path to another one."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.completion import complete_run, complete_toml
from shoal.errors import UserError
from shoal.utils.system import runner
from shoal.utils.terminal import echo
from shoal.utils.waiting import waiting

if TYPE_CHECKING:
    from shoal.analysis.doctor.endpoint import Endpoint
    from shoal.analysis.doctor.finding import Finding

EXAMPLES = """\
\b
Examples:
  shoal doctor                          check this machine
  shoal doctor --train                  check that it trains correctly
  shoal doctor job.toml                 also check that a job fits it
  shoal doctor --master 10.0.0.1        also check the address advertised to peers
  shoal doctor --listen 29600           on one machine, and then on another:
  shoal doctor --peer oslo:29600        test the path in both directions
"""
FAILED = 1
_COLOURS = {"ok": "green", "note": "cyan", "warn": "yellow", "fail": "bold red"}


@app.command(epilog=EXAMPLES, short_help="Check this machine or a network path for problems.")
def doctor(
    job: Annotated[
        Path | None, typer.Argument(help="A job to check against this machine.", autocompletion=complete_toml)
    ] = None,
    peer: Annotated[
        str | None, typer.Option("--peer", metavar="HOST:PORT", help="Test the path to a machine that runs --listen.")
    ] = None,
    listen: Annotated[
        str | None, typer.Option("--listen", metavar="[HOST:]PORT", help="Answer --peer tests from other machines.")
    ] = None,
    lasting: Annotated[
        float | None, typer.Option("--for", min=0.1, metavar="SECONDS", help="Stop listening after this time.")
    ] = None,
    master: Annotated[
        str | None, typer.Option("--master", metavar="ADDRESS", help="Rendezvous address (default: MASTER_ADDR).")
    ] = None,
    runs: Annotated[
        Path | None,
        typer.Option("--runs", help="Folder that stores runs (default: runs).", autocompletion=complete_run),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per finding.")] = False,
    train: Annotated[
        bool,
        typer.Option("--train", help="Fine-tune a small model, compare it with the CPU, and print a report to share."),
    ] = False,
) -> None:
    """Check this machine's devices, network, ports, disk and clock, and suggest a fix for each problem.

    With --peer, test the network path to another machine instead. Exits with status 1 if a check fails.
    """
    if train and any(value is not None for value in (job, peer, listen, lasting, master, runs)):
        raise UserError("it brings its own job, and tests no network", key="--train", hint="use it alone")
    _check_options(job, peer, listen, lasting, master, runs)
    if listen is not None:
        _listen(listen, lasting, as_json)
        return
    failed = False
    print_finding = _printer(as_json)

    def show(finding: Finding) -> None:
        nonlocal failed
        failed = failed or finding.state == "fail"
        print_finding(finding)

    if train:
        with waiting("fine-tuning a small model twice, which takes about a minute", silent=as_json):
            from shoal.analysis.doctor.training import check_training

            findings = [*check_training()]
        for finding in findings:
            show(finding)
    elif peer is not None:
        _test_path(peer, show)
    else:
        for finding in _examine(job, master, runs or Path("runs")):
            show(finding)
    raise typer.Exit(FAILED if failed else 0)


def _check_options(
    job: Path | None, peer: str | None, listen: str | None, lasting: float | None, master: str | None, runs: Path | None
) -> None:
    """Reject options that would have no effect."""
    if peer is not None and listen is not None:
        raise UserError("cannot be combined with --peer", key="--listen", hint="use them on two different machines")
    if lasting is not None and listen is None:
        raise UserError("needs --listen", key="--for", value=lasting, hint="add --listen PORT, or leave it out")
    instead = "--peer" if peer is not None else "--listen"
    for key, value in (("JOB", job), ("--master", master), ("--runs", runs)):
        if value is not None and (peer is not None or listen is not None):
            problem = f"{instead} tests a path, not this machine"
            raise UserError(problem, key=key, value=str(value), hint=f"leave out one of {key} and {instead}")


def _printer(as_json: bool) -> Callable[[Finding], None]:
    """Print findings as JSON, in colour on a terminal, or as plain lines."""
    from rich.text import Text

    from shoal.utils.console import Console

    console = Console()

    def colour(finding: Finding) -> None:
        line = Text(finding.line())
        line.stylize(_COLOURS[finding.state], 0, len(finding.state))
        if finding.mend:
            line.stylize("bold", len(line) - len(finding.mend))
        console.print(line, soft_wrap=True)

    if as_json:
        return lambda finding: echo(json.dumps(asdict(finding)))
    return colour if console.is_terminal else lambda finding: echo(finding.line())


def _test_path(peer: str, show: Callable[[Finding], None]) -> None:
    from shoal.analysis.doctor.endpoint import parse_endpoint
    from shoal.analysis.doctor.path import check_path

    with runner() as loop:
        loop.run(check_path(parse_endpoint(peer, key="--peer"), show))


def _examine(job: Path | None, master: str | None, runs: Path) -> Iterator[Finding]:
    """Yield the findings about this machine. An invalid job or cluster file raises before the first one."""
    from shoal import job as jobs
    from shoal.analysis.doctor.addresses import check_addresses
    from shoal.analysis.doctor.clock import Clock, check_clock
    from shoal.analysis.doctor.devices import Machine, check_devices
    from shoal.analysis.doctor.endpoint import parse_endpoint
    from shoal.analysis.doctor.fit import check_job, workers_here
    from shoal.analysis.doctor.launchers import check_launcher
    from shoal.analysis.doctor.network import Network
    from shoal.analysis.doctor.ports import check_ports
    from shoal.analysis.doctor.system import System, check_system
    from shoal.preparation.slots import cluster_of, on_this_machine

    read = None if job is None else jobs.load(job)
    started = os.environ.get("WORLD_SIZE", "")
    slots = on_this_machine(int(started)) if started.isdigit() and int(started) else None
    cluster = None if read is None else cluster_of(read, slots=slots)
    said = master or os.environ.get("MASTER_ADDR") or None
    key = "--master" if master else "MASTER_ADDR"
    coordinator = parse_endpoint(said, key=key).host if said else None

    machine, host = Machine.here(), socket.gethostname()
    workers, is_mine = workers_here(cluster, host) if cluster else ((), False)
    needed = len(workers) if is_mine or len({worker.host for worker in workers}) == 1 else 1
    yield from check_devices(machine)
    yield from check_addresses(Network.here(coordinator, os.environ.get("SHOAL_INTERFACE")))
    yield from check_launcher(os.environ)
    yield from check_ports(os.environ, needed=max(1, needed))
    yield from check_system(System.here(runs), runs)
    yield from check_clock(Clock.here())
    if read is not None and cluster is not None:
        yield from check_job(read.name, cluster, machine, read.run.threads, host=host, world_size=started)


def _listen(listen: str, lasting: float | None, as_json: bool) -> None:
    """Answer path tests until Ctrl-C, or for `lasting` seconds."""
    from shoal.analysis.doctor.endpoint import parse_listening
    from shoal.analysis.doctor.listener import serve
    from shoal.analysis.doctor.network import Network

    at = parse_listening(listen, key="--listen")

    def tell(kind: str, text: str, **more: object) -> None:
        echo(json.dumps({"kind": kind, "text": text, **more}) if as_json else text)

    def ready(where: Endpoint) -> None:
        known = (
            [where]
            if where.host not in ("", "0.0.0.0", "::")
            else Network.here(setting=os.environ.get("SHOAL_INTERFACE")).reachable(where.port)
        )
        command = f"shoal doctor --peer {known[0]}"
        also = f" (or {', '.join(str(endpoint) for endpoint in known[1:])})" if known[1:] else ""
        tell("listening", f"listening; on the other machine type: {command}{also}", peers=[str(e) for e in known])

    with runner() as loop:
        loop.run(serve(at, lasting=lasting, on_ready=ready, on_event=lambda text: tell("event", text)))
