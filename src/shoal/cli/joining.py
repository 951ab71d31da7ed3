"""``shoal host``, ``join`` and ``relay``: start, join and relay for elastic runs."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from typing import Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.launching import launch_and_exit
from shoal.cli.options import (
    Address,
    AsJson,
    Device,
    FromStep,
    InviteFor,
    JobOrRun,
    JsonLines,
    LocalWorkers,
    Memory,
    Name,
    Overrides,
    Port,
    Recipe,
    Relays,
    Runs,
    Serve,
    Steps,
    Threads,
    UploadLimit,
)
from shoal.errors import UserError
from shoal.launcher.spec import (
    KEEP_FOR,
    RUNS,
    Elastic,
    JobSource,
    JoinSource,
    LaunchSpec,
    ResourceOptions,
    placement_of,
)
from shoal.utils.terminal import echo
from shoal.utils.units import bandwidth, parse_option

HOST_EXAMPLES = """\
\b
Examples:
  shoal host job.toml
  shoal host job.toml --relay public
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


@app.command(epilog=HOST_EXAMPLES, short_help="Start an elastic run that other machines can join.")
def host(
    job: JobOrRun,
    invite_for: InviteFor = None,
    resume: Annotated[
        bool,
        typer.Option("--resume", help="Resume the named run, or that of this job and data; invitations stay valid."),
    ] = False,
    from_step: FromStep = None,
    serve: Serve = False,
    steps: Steps = None,
    overrides: Overrides = None,
    recipe: Recipe = None,
    workers: LocalWorkers = None,
    memory: Memory = None,
    threads: Threads = None,
    device: Device = None,
    name: Name = None,
    port: Port = None,
    address: Address = None,
    relays: Relays = None,
    upload_limit: UploadLimit = None,
    runs: Runs = RUNS,
    as_json: JsonLines = False,
) -> None:
    """Start training a job on this machine, and print an invitation with which other machines join.

    Any member, including this one, may leave or sleep at any time. The others continue, and keep the result for this
    machine. Ctrl-C leaves the run; a second Ctrl-C stops at once. `shoal end` stops all members.
    """
    spec = LaunchSpec(
        source=JobSource(path=job, recipe=recipe),
        placement=placement_of(
            host=True,
            name=name,
            port=port,
            address=address,
            relays=relays,
            invite_for=invite_for,
            upload_limit=upload_limit,
        ),
        resources=ResourceOptions(workers=workers, memory=memory, threads=threads, device=device),
        overrides=tuple(overrides or ()),
        steps=steps,
        resume=resume,
        from_step=from_step,
        serve=serve,
        runs=runs,
    )
    launch_and_exit(spec, as_json=as_json)


@app.command(epilog=JOIN_EXAMPLES, short_help="Join an elastic run with an invitation.")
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
    no_prefetch: Annotated[
        bool, typer.Option("--no-prefetch", help="Download no layers or shards for the case that another member goes.")
    ] = False,
    keep_for: Annotated[
        str | None,
        typer.Option(
            "--keep-for",
            metavar="TIME",
            help=f"How long to keep the result for an absent host (default: {KEEP_FOR}; 0 with --json).",
        ),
    ] = None,
    serve: Serve = False,
    workers: LocalWorkers = None,
    memory: Memory = None,
    threads: Threads = None,
    device: Device = None,
    name: Name = None,
    port: Port = None,
    address: Address = None,
    upload_limit: UploadLimit = None,
    runs: Runs = RUNS,
    as_json: JsonLines = False,
) -> None:
    """Join an elastic run with an invitation. The job and its files are downloaded from the run's members.

    Ctrl-C or suspending the machine leaves the run, and the others continue. To rejoin, pass the run's folder or an
    invitation. If no member answers, a folder continues from its last checkpoint until one appears. If this machine
    is in the run already, it dials the invitation's addresses.
    """
    words = invitation or []
    _refuse_stray_paths(words, data or ())
    names_folder = bool(words) and os.path.isdir(words[0])
    source = JoinSource(
        invitation=words[0] if names_folder else " ".join(words) or None,
        allow=tuple(allow or ()),
        data=tuple(data or ()),
        min_members=min_members,
        prefetch=not no_prefetch,
        keep_for=KEEP_FOR if keep_for is None and not as_json else keep_for,
    )
    spec = LaunchSpec(
        source=source,
        placement=Elastic(name=name, port=port, address=address, upload_limit=upload_limit),
        resources=ResourceOptions(workers=workers, memory=memory, threads=threads, device=device),
        serve=serve,
        runs=runs,
    )
    launch_and_exit(spec, as_json=as_json)


def _refuse_stray_paths(words: Sequence[str], data: Sequence[str]) -> None:
    """Words around an invitation are ignored, so files that a shell has expanded after ``--data`` would be lost."""
    names_run = bool(words) and os.path.isdir(os.path.join(words[0], "network"))
    for word in words[1:] if names_run or len(words) == 1 else words:
        if os.path.isfile(word) or (data and os.path.isdir(word)):
            hint = "write --data before each path, or put a glob in quotes"
            raise UserError("this path would not be used", key="--data", value=word, hint=hint)


@app.command(epilog=RELAY_EXAMPLES, short_help="Connect machines that cannot reach each other directly.")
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
    as_json: AsJson = False,
) -> None:
    """Introduce machines to each other, and forward traffic for those that NAT keeps from connecting directly.

    A relay does not train and cannot decrypt what it forwards. Ctrl-C stops it.
    """
    from shoal.club.joining import this_machine
    from shoal.club.reachability import Reach
    from shoal.club.relaying import serve
    from shoal.transport.peering.invitation import Invitation

    def ready(relay_invitation: Invitation, where: str) -> None:
        usage = (
            f"forwarding at {where}; to start a run, type on its host:\n\n  shoal host JOB --relay {relay_invitation}\n"
        )
        echo(json.dumps({"invitation": str(relay_invitation), "address": where}) if as_json else usage)

    serve(
        Invitation.find(" ".join(invitation)) if invitation else None,
        label=name or this_machine(),
        reach=Reach(port=port, address=address),
        limit=None if limit is None else parse_option("--limit", limit, bandwidth),
        ready=ready,
        say=lambda line: echo(line, err=True),
    )
