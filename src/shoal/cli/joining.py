"""``shoal host``, ``join`` and ``relay``: start, join and relay for elastic runs."""

from __future__ import annotations

import json
import os
import sys
import warnings
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal.cli import options
from shoal.cli.options import JobOrRun, Overrides, Recipe, all_overrides, memory_limit, read
from shoal.cli.training import AsJson, Memory, Runs, Serve, Steps
from shoal.cli.waiting import PLANNING, starting, waiting
from shoal.errors import Notice, UserError
from shoal.utils import limits
from shoal.utils.devices import gpus, listed_gpus, use_only
from shoal.utils.system import command_line
from shoal.utils.units import seconds

if TYPE_CHECKING:
    from shoal.runtime.launch.preparation.resources import Resources
    from shoal.transport.peering.invitation import Invitation

HOST_EXAMPLES = """\
\b
Examples:
  shoal host job.toml
  shoal host job.toml --invite-for 7d --port 4433
  shoal host runs/job-open/1 --resume
"""
JOIN_EXAMPLES = """\
\b
Examples:
  shoal join shoal1…
  shoal join                     prompts for the invitation
  shoal join shoal1… --data own.jsonl   for a run with private data
  shoal join runs/job-open/1     rejoin a run that you left
"""
RELAY_EXAMPLES = """\
\b
Examples:
  shoal relay --port 4433           on a publicly reachable machine; then, on the host:
  shoal host job.toml --relay shoal1…
"""
INVITE_FOR = "24h"

Name = Annotated[str | None, typer.Option("--name", help="This machine's name in the run (default: its host name).")]
Port = Annotated[
    int | None,
    typer.Option(
        "--port",
        min=1,
        max=65535,
        help="UDP port to listen on; set it to one that your router forwards (default: any).",
    ),
]
Relays = Annotated[
    list[str] | None,
    typer.Option("--relay", help="An invitation printed by `shoal relay`, or an iroh relay's URL; repeatable."),
]
Address = Annotated[
    str | None,
    typer.Option("--address", help="Public host name or IP address of that port, if it cannot be detected."),
]
Here = Annotated[
    int | None,
    typer.Option(
        "--workers", min=1, max=limits.PROCESSES, help="Workers on this machine (default: one per GPU, or 1)."
    ),
]
Threads = Annotated[
    int | None,
    typer.Option(
        "--threads", min=1, max=limits.THREADS, help="CPU threads per worker (default: its share of the cores)."
    ),
]
Device = Annotated[
    str | None,
    typer.Option("--device", help='"cpu", "cuda", "cuda:1", "mps" or "xpu" (default: all GPUs, else the CPU).'),
]


def add_to(app: typer.Typer) -> None:
    app.command(epilog=HOST_EXAMPLES, short_help="Start an elastic run that other machines can join.")(host)
    app.command(epilog=JOIN_EXAMPLES, short_help="Join an elastic run with an invitation.")(join)
    app.command(epilog=RELAY_EXAMPLES, short_help="Connect machines that cannot reach each other directly.")(relay)


def host(
    job: JobOrRun,
    invite_for: Annotated[
        str, typer.Option("--invite-for", metavar="TIME", help="How long the printed invitation is valid.")
    ] = INVITE_FOR,
    resume: Annotated[
        bool,
        typer.Option("--resume", help="Resume the named run, or that of this job and data; invitations stay valid."),
    ] = False,
    serve: Serve = False,
    steps: Steps = None,
    overrides: Overrides = None,
    recipe: Recipe = None,
    workers: Here = None,
    memory: Memory = None,
    threads: Threads = None,
    device: Device = None,
    name: Name = None,
    port: Port = None,
    address: Address = None,
    relays: Relays = None,
    runs: Runs = Path("runs"),
    as_json: AsJson = False,
) -> None:
    """Start training a job on this machine, and print an invitation with which other machines join.

    Any member, including this one, may leave at any time, and the others continue. Ctrl-C leaves the run; a second
    Ctrl-C stops at once.
    """
    lasting = read("--invite-for", invite_for, seconds)
    overrides = [*(overrides or ()), *["run.serve=true"] * serve]
    memory_bytes = memory_limit(memory)
    if device is not None:
        use_only(device, key="--device")
    from shoal.runtime.launch.forkserver import ForkServer, modules_for
    from shoal.utils.files import job_file_of

    server = ForkServer.start(starting(silent=as_json), modules_for(job_file_of(job), overrides))
    with starting(silent=as_json):
        from shoal.cli import elastic, running
    from shoal.runtime.launch.members.hosting import begin
    from shoal.runtime.launch.members.reachability import Reach
    from shoal.transport.peering.invitation import Invitation

    with waiting(PLANNING, silent=as_json) as tell:
        words = [word for word in relays or () if not word.startswith("https://")]
        urls = [word for word in relays or () if word.startswith("https://")]
        if words:
            tell(0, 0, "contacting the relay")
        prepared = begin(
            job,
            label=name,
            overrides=all_overrides(job, overrides, steps=steps, recipe=recipe),
            workers=workers,
            runs=runs,
            resume=resume,
            relay=Invitation.find(" ".join(words)) if words else None,
            reach=Reach(port=port, address=address, relays=tuple(urls)),
            resources=_resources(memory_bytes, threads, device),
        )
    own = _own_options(memory, threads, device, serve=prepared.job.run.serve)
    command = ["shoal", "host", str(prepared.folder.root), *own]
    for url in urls:
        command += ["--relay", url]
    if invite_for != INVITE_FOR:
        command += ["--invite-for", invite_for]
    shown = running.Shown(world="open", command=command_line(command), options=tuple(own), as_json=as_json)
    raise typer.Exit(elastic.in_open_run(prepared, shown, invite_for=lasting, server=server))


def join(
    invitation: Annotated[
        list[str] | None,
        typer.Argument(metavar="[INVITATION]", help="An invitation (prompted for if omitted), or a run's folder."),
    ] = None,
    allow: Annotated[
        list[str] | None,
        typer.Option("--allow", metavar="NAME", help="Allow the job to use this local code or path; repeatable."),
    ] = None,
    data: Annotated[
        list[str] | None,
        typer.Option(
            "--data",
            metavar="PATH",
            help="Your own data for a run with private data: a file, folder or glob; repeatable. It is never sent, and"
            " is remembered for rejoining.",
        ),
    ] = None,
    min_members: Annotated[
        int | None,
        typer.Option("--min-members", min=1, help="With private data, train once this many members are in the run."),
    ] = None,
    serve: Serve = False,
    workers: Here = None,
    memory: Memory = None,
    threads: Threads = None,
    device: Device = None,
    name: Name = None,
    port: Port = None,
    address: Address = None,
    runs: Runs = Path("runs"),
    as_json: AsJson = False,
) -> None:
    """Join an elastic run with an invitation. The job and its files are downloaded from the run's members.

    Ctrl-C or suspending the machine leaves the run, and the others continue. To rejoin, pass the run's folder or an
    invitation. If no member answers, a folder continues from its last checkpoint until one appears.
    """
    from shoal.runtime.launch.forkserver import ForkServer, modules_to_join

    memory_bytes = memory_limit(memory)
    if device is not None:
        use_only(device, key="--device")
    _refuse_stray_paths(invitation or (), data or ())
    server = ForkServer.start(starting(silent=as_json), modules_to_join(invitation[0] if invitation else ""))
    from shoal.transport.peering.invitation import Invitation  # it imports torch, after which nothing can be forked

    if invitation and os.path.isdir(invitation[0]):  # Path.is_dir would raise: an invitation is too long for a path
        found = Path(invitation[0])
    else:
        found = Invitation.find(" ".join(invitation)) if invitation else _read_invitation()

    with starting(silent=as_json):
        from shoal.cli import elastic, running
    from shoal.runtime.launch.members import known_runs
    from shoal.runtime.launch.members.joining import (
        download_run,
        prepare_alone,
        prepare_joined,
        prepare_rejoin,
        this_machine,
    )
    from shoal.runtime.launch.members.reachability import Reach
    from shoal.runtime.worker import RunFolder

    local: dict[str, Any] = {
        "workers": workers,
        "reach": Reach(port=port, address=address),
        "resources": _resources(memory_bytes, threads, device),
        "settings": {"run.serve": serve},
    }
    if min_members is not None:
        local["settings"]["data.min_members"] = min_members
    allowed_names = {*(allow or ()), *map(options.function_name, allow or ())}
    pasted = None if isinstance(found, Path) else found
    folder = RunFolder(found) if isinstance(found, Path) else known_runs.folder_of(found.admits.run, runs)
    if pasted is not None and folder is not None:
        warnings.warn(f"this machine has been in that run: returning to {folder.root}", Notice, stacklevel=1)
    with waiting("looking for a member of the run", silent=as_json) as tell:

        def progress(done: int, of: int, what: str) -> None:
            tell(0, 0, _download_text(done, of, what))

        download: dict[str, Any] = {
            "home": Path.cwd(),
            "allowed": allowed_names,
            "progress": progress,
            "data": data or (),
        }
        if folder is not None:
            prepared = prepare_rejoin(folder, label=name, invitation=pasted, **download, **local)
            prepared = prepared or prepare_alone(folder, label=name, data=data or (), allowed=allowed_names, **local)
        else:
            assert pasted is not None
            label = name or this_machine()
            brought = download_run(pasted, label=label, workers=workers, resources=local["resources"], **download)
            prepared = prepare_joined(brought, label=label, runs=runs, **local)
    own = _own_options(memory, threads, device, serve=serve)
    for allowed in allow or ():
        own += ["--allow", allowed]
    shown = running.Shown(world="joined", command="shoal join", options=tuple(own), as_json=as_json)
    raise typer.Exit(elastic.in_open_run(prepared, shown, server=server))


def _refuse_stray_paths(words: Sequence[str], data: Sequence[str]) -> None:
    """Words around an invitation are ignored, so files that a shell has expanded after ``--data`` would be lost."""
    names_run = bool(words) and os.path.isdir(os.path.join(words[0], "network"))
    for word in words[1:] if names_run or len(words) == 1 else words:
        if os.path.isfile(word) or (data and os.path.isdir(word)):
            hint = "write --data before each path, or put a glob in quotes"
            raise UserError("this path would not be used", key="--data", value=word, hint=hint)


def _own_options(memory: str | None, threads: int | None, device: str | None, *, serve: bool) -> list[str]:
    """The options of this machine that a returning command repeats. The run's folder remembers the others."""
    words = list[str]()
    for flag, value in {"--memory": memory, "--threads": threads, "--device": device}.items():
        if value is not None:
            words += [flag, str(value)]
    if serve:
        words.append("--serve")
    return words


def _resources(memory_bytes: float | None, threads: int | None, device: str | None) -> Resources:
    from shoal.runtime.launch.preparation.resources import Resources

    if device not in (None, "cpu") and not gpus():
        for gpu in listed_gpus():
            raise UserError(f"{gpu}: {gpu.problem}", key="--device", value=device, hint=gpu.fix)
        raise UserError("this machine has no such GPU", key="--device", value=device, hint='write "cpu"')
    return Resources(memory_bytes=memory_bytes, threads=threads)


def relay(
    invitation: Annotated[
        list[str] | None,
        typer.Argument(metavar="[INVITATION]", help="Invitation to an active run; omit it for a new one."),
    ] = None,
    name: Name = None,
    port: Port = None,
    address: Address = None,
    limit: Annotated[
        str | None, typer.Option("--limit", help='Limit on the total forwarded bandwidth, such as "20 Mbps".')
    ] = None,
    as_json: options.AsJson = False,
) -> None:
    """Introduce machines to each other, and forward traffic for those that NAT keeps from connecting directly.

    A relay does not train and cannot decrypt what it forwards. Ctrl-C stops it.
    """
    from shoal.runtime.launch.members.joining import this_machine
    from shoal.runtime.launch.members.reachability import Reach
    from shoal.runtime.launch.members.relaying import serve
    from shoal.transport.peering.invitation import Invitation
    from shoal.utils import units

    found = Invitation.find(" ".join(invitation)) if invitation else None

    def ready(made: Invitation, where: str) -> None:
        use = f"forwarding at {where}; to start a run, type on its host:\n\n  shoal host JOB --relay {made}\n"
        typer.echo(json.dumps({"invitation": str(made), "address": where}) if as_json else use)

    serve(
        found,
        label=name or this_machine(),
        reach=Reach(port=port, address=address),
        limit=None if limit is None else read("--limit", limit, units.bandwidth),
        ready=ready,
        say=lambda line: typer.echo(line, err=True),
    )


def _read_invitation() -> Invitation:
    """Read an invitation from standard input. At a terminal, two consecutive empty lines end the input."""
    from shoal.transport.peering.invitation import Invitation

    if sys.stdin.isatty():
        typer.echo("paste the invitation, and press Enter:", err=True)
    text, empty = "", 0
    for line in sys.stdin:
        text += line
        with suppress(UserError):
            return Invitation.find(text)
        empty = 0 if line.strip() else empty + 1
        if empty >= 2 and sys.stdin.isatty():
            break
    return Invitation.find(text)


def _download_text(done: int, of: int, what: str) -> str:
    from shoal.utils.text import size

    return f"{what}: {size(done)} of {size(of)}" if of else what
