"""``shoal host``, ``join``, ``leave``, ``peers``, ``invite``, ``expel`` and ``relay``: runs that friends join with one
line."""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.completion import complete_run
from shoal.cli.options import JobFile, Overrides, all_overrides, read
from shoal.cli.training import AsJson, Recipe, Runs, Steps
from shoal.cli.waiting import PLANNING, starting, waiting
from shoal.errors import UserError
from shoal.utils.units import byte_count, seconds

if TYPE_CHECKING:
    from shoal.runtime.launch.resources import Resources
    from shoal.transport.peering.invitation import Invitation

HOST_EXAMPLES = """\
\b
Examples:
  shoal host job.toml
  shoal host job.toml --invite-for 7d --port 4433
"""
JOIN_EXAMPLES = """\
\b
Examples:
  shoal join shoal1…
  shoal join                     and paste the invitation then
  shoal join runs/job-open/1     come back to a run that you have left
"""
LEAVE_EXAMPLES = "\b\nExample:\n  shoal leave"
PEERS_EXAMPLES = "\b\nExample:\n  shoal peers"
INVITE_EXAMPLES = """\
\b
Examples:
  shoal invite --for 1h
  shoal invite --list
  shoal invite --revoke mfrggzdf
"""
EXPEL_EXAMPLES = """\
\b
Examples:
  shoal expel bob
  shoal expel bob-qmtpriry --because "your GPU computes nonsense"
"""
RELAY_EXAMPLES = """\
\b
Examples:
  shoal relay --port 4433           on a machine that everybody reaches; then, at home:
  shoal host job.toml --relay shoal1…
"""

Name = Annotated[
    str | None, typer.Option("--name", help="What the others see this machine called (default: its host name).")
]
Port = Annotated[
    int | None,
    typer.Option("--port", min=1, max=65535, help="UDP port that others may call, open in your router (default: any)."),
]
Address = Annotated[
    str | None,
    typer.Option("--address", help="Where the others find that port, if this machine cannot know: a name or an IP."),
]
Here = Annotated[
    int | None, typer.Option("--workers", min=1, help="On this machine (default: one for each GPU, or 1).")
]
Memory = Annotated[
    str | None,
    typer.Option(
        "--memory", metavar="SIZE", help='For each worker on this machine: "6 GB" (default: all of its device).'
    ),
]
Threads = Annotated[
    int | None, typer.Option("--threads", min=1, help="For each worker (default: its share of the cores).")
]
Device = Annotated[
    str | None, typer.Option("--device", help='"cpu", "cuda" or "cuda:1" (default: all GPUs, else the CPU).')
]
Json = Annotated[bool, typer.Option("--json", help="One JSON object.")]
OpenRun = Annotated[
    Path | None,
    typer.Argument(metavar="[RUN]", help="Its folder, where several go on here.", autocompletion=complete_run),
]


def add_to(app: typer.Typer) -> None:
    app.command(epilog=HOST_EXAMPLES, short_help="Begin a run that friends can join.")(host)
    app.command(epilog=JOIN_EXAMPLES, short_help="Join a friend's run with the line that you were sent.")(join)
    app.command(epilog=LEAVE_EXAMPLES, short_help="Leave the open run; the others go on.")(leave)
    app.command(epilog=PEERS_EXAMPLES, short_help="Who is in the open run, how far away, and what each does.")(peers)
    app.command(epilog=INVITE_EXAMPLES, short_help="Make another invitation, or revoke one.")(invite)
    app.command(epilog=EXPEL_EXAMPLES, short_help="End somebody's part in the open run, for good.")(expel)
    app.command(epilog=RELAY_EXAMPLES, short_help="Introduce machines that cannot reach each other.")(relay)


def host(
    job: JobFile,
    invite_for: Annotated[
        str, typer.Option("--invite-for", metavar="TIME", help="How long the invitation that is printed holds.")
    ] = "24h",
    resume: Annotated[
        bool, typer.Option("--resume", help="Go on with the newest open run of this job; its invitations hold on.")
    ] = False,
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
    relays: Annotated[
        list[str] | None,
        typer.Option("--relay", help="What `shoal relay` has printed, or the URL of a relay of iroh; repeatable."),
    ] = None,
    runs: Runs = Path("runs"),
    as_json: AsJson = False,
) -> None:
    """Begin to train a job on this machine, and print the line with which friends join.

    Everybody may leave at any time, this machine too: whoever is there goes on. Ctrl-C leaves; a second one stops at
    once.
    """
    lasting = read("--invite-for", invite_for, seconds)
    memory_bytes = None if memory is None else read("--memory", memory, byte_count)
    _use_only(device)
    from shoal.runtime.launch.forkserver import ForkServer, modules_for

    server = ForkServer.start(starting(silent=as_json), modules_for(job, overrides))
    with starting(silent=as_json):
        from shoal.cli import elastic, running
    from shoal.runtime.launch.hosting import begin
    from shoal.runtime.launch.reachability import Reach
    from shoal.transport.peering.invitation import Invitation

    with waiting(PLANNING, silent=as_json) as tell:
        words = [word for word in relays or () if not word.startswith("https://")]
        urls = [word for word in relays or () if word.startswith("https://")]
        if words:
            tell(0, 0, "asking the relay")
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
    typed = ["shoal", "host", str(job), *(word for text in overrides or () for word in ("--set", text))]
    typed += ["--recipe", str(recipe)] * (recipe is not None) + ["--runs", str(runs)] * (runs != Path("runs"))
    shown = running.Shown(world="open", command=shlex.join(typed), steps=steps, as_json=as_json)
    raise typer.Exit(elastic.in_open_run(prepared, shown, invite_for=lasting, server=server))


def join(
    invitation: Annotated[
        list[str] | None,
        typer.Argument(metavar="[INVITATION]", help="The line, asked for if it is left out; or a run's folder."),
    ] = None,
    allow: Annotated[
        list[str] | None,
        typer.Option("--allow", metavar="NAME", help="Let the run use this code or path of yours; repeatable."),
    ] = None,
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
    """Join a run with the line that somebody has sent you. Whatever is needed comes from its members.

    Ctrl-C leaves, as does closing the lid: the others go on. To come back, name the run's folder: this machine then
    joins whoever is there, or goes on from its last checkpoint until somebody appears.
    """
    from shoal.runtime.launch.forkserver import ForkServer
    from shoal.transport.peering.invitation import Invitation

    memory_bytes = None if memory is None else read("--memory", memory, byte_count)
    _use_only(device)
    if invitation and os.path.isdir(invitation[0]):  # an invitation is longer than a Path may be
        found = Path(invitation[0])
    else:
        found = Invitation.find(" ".join(invitation)) if invitation else _pasted()

    server = ForkServer.start(starting(silent=as_json))
    with starting(silent=as_json):
        from shoal.cli import elastic, running
    from shoal.runtime.launch.joining import bring, come_back, go_on_alone, move_in, this_machine
    from shoal.runtime.launch.reachability import Reach
    from shoal.runtime.worker import RunFolder

    reach, home, allowed = Reach(port=port, address=address), Path.cwd(), allow or ()
    resources = _resources(memory_bytes, threads, device)
    with waiting("looking for a member of the run", silent=as_json) as tell:

        def progress(done: int, of: int, what: str) -> None:
            tell(0, 0, _coming(done, of, what))

        if isinstance(found, Path):
            folder = RunFolder(found)
            prepared = come_back(
                folder,
                label=name,
                workers=workers,
                reach=reach,
                home=home,
                allowed=allowed,
                progress=progress,
                resources=resources,
            ) or go_on_alone(folder, label=name, workers=workers, reach=reach, resources=resources)
        else:
            label = name or this_machine()
            brought = bring(
                found, label=label, home=home, allowed=allowed, progress=progress, workers=workers, resources=resources
            )
            prepared = move_in(brought, label=label, workers=workers, runs=runs, reach=reach, resources=resources)
    shown = running.Shown(world="joined", command="shoal join", as_json=as_json)
    raise typer.Exit(elastic.in_open_run(prepared, shown, server=server))


def _use_only(device: str | None) -> None:
    """Hide the other GPUs from this process and its workers, before torch is loaded."""
    if device is None or device == "cuda":
        return
    if not (found := re.fullmatch(r"cpu|cuda:(\d{1,3})", device)):
        raise UserError("no such device", key="--device", value=device, hint='write "cpu", "cuda" or "cuda:1"')
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if found[1] is None or visible is None:
        os.environ["CUDA_VISIBLE_DEVICES"] = found[1] or ""
    else:
        os.environ["CUDA_VISIBLE_DEVICES"] = "".join(visible.split(",")[int(found[1]) :][:1])


def _resources(memory_bytes: float | None, threads: int | None, device: str | None) -> Resources:
    from shoal.runtime.launch.devices import gpus
    from shoal.runtime.launch.resources import Resources

    if device not in (None, "cpu") and not gpus():
        raise UserError("this machine has no such GPU", key="--device", value=device, hint='write "cpu"')
    if memory_bytes is not None and memory_bytes <= 0:
        raise UserError("a worker needs memory", key="--memory", value=memory_bytes, hint='write "4 GB"')
    return Resources(memory_bytes=memory_bytes, threads=threads)


def leave(run: OpenRun = None) -> None:
    """Leave the open run that goes on here, as Ctrl-C does where it was started. The others go on."""
    import os
    import signal
    import time

    from shoal.runtime.launch.credentials import find, is_going_on

    there = find(run)
    os.kill(there.process, signal.SIGTERM)
    with waiting("leaving", silent=False):
        while is_going_on(there.folder):
            time.sleep(0.1)
    typer.echo(f"left {there.folder}")


def peers(run: OpenRun = None, as_json: Json = False) -> None:
    """Show who is in the open run that goes on here."""
    from shoal.cli.members import peer_lines
    from shoal.runtime.launch.credentials import Network, find

    there = find(run)
    views = Network(there.folder).views()
    if as_json:
        typer.echo(json.dumps({"folder": str(there.folder), "workers": [asdict(view) for view in views]}))
    else:
        typer.echo("\n".join(peer_lines(views) if views else ["the worker of this machine is about to begin"]))


def invite(
    run: OpenRun = None,
    lasting: Annotated[str, typer.Option("--for", metavar="TIME", help="How long it holds.")] = "24h",
    revoke: Annotated[
        list[str] | None,
        typer.Option("--revoke", metavar="NAME", help="End this one: its name, or the whole line."),
    ] = None,
    listed: Annotated[
        bool, typer.Option("--list", help="Those that were made here, and until when they hold.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Print another invitation to the open run that goes on here; any member can.

    What is revoked lets nobody in from the moment at which its members hear of it, about a second later. Who has come
    with it stays.
    """
    import time

    from shoal.cli.members import invitation_text, told
    from shoal.runtime.launch.credentials import Network, find

    there = find(run)
    network = Network(there.folder)
    if revoke:
        names = [_name_of(word) for word in revoke]
        network.revoke(names)
        typer.echo(json.dumps({"revoked": names}) if as_json else f"revoked: {', '.join(names)}")
    elif listed:
        made, gone = network.invitations(), network.revoked()
        rows = [{"name": name, "expires": end, "revoked": name in gone} for name, end in made.items()]
        lines = [f"{row['name']}  {_until(row['expires'], revoked=row['revoked'])}" for row in rows]
        typer.echo(json.dumps(rows) if as_json else "\n".join(lines or ["none was made here"]))
    else:
        span = read("--for", lasting, seconds)
        made = network.invite(time.time() + span)
        typer.echo(json.dumps(told(made)) if as_json else invitation_text(made, span))


def expel(
    peer: Annotated[str, typer.Argument(metavar="PEER", help="Its name, as `shoal peers` shows it.")],
    run: OpenRun = None,
    because: Annotated[str, typer.Option("--because", metavar="TEXT", help="What it is told.")] = "",
    as_json: Json = False,
) -> None:
    """Let nobody of the open run that goes on here train with PEER any more.

    All members hear of it within about a second, and go on without it. It is told so, and stops. Nobody lets its key in
    again, and the invitation with which it has come lets nobody in any more.
    """
    from shoal.cli.members import peer_called
    from shoal.runtime.launch.credentials import Network, find
    from shoal.transport.peering.keys import key_part

    network = Network(find(run).folder)
    views = network.views()
    others = {seen.peer: seen for view in views for seen in view.others}
    name = peer_called(peer, others)
    if name in {view.me for view in views}:
        raise UserError("this is a worker of this machine", key="PEER", value=name, hint="to leave, type: shoal leave")
    network.expel({key_part(name): because})
    ended = others[name].came_with if name in others else ""
    if ended:
        network.revoke([ended])
    text = f"expelled: {name}" + (f"; its invitation, {ended}, lets nobody in any more" if ended else "")
    typer.echo(json.dumps({"expelled": name, "revoked": [ended] if ended else []}) if as_json else text)


def relay(
    invitation: Annotated[
        list[str] | None, typer.Argument(metavar="[INVITATION]", help="To a run that goes on; else one may begin here.")
    ] = None,
    name: Name = None,
    port: Port = None,
    address: Address = None,
    limit: Annotated[
        str | None, typer.Option("--limit", help='The most that it forwards, for all together: "20 Mbps".')
    ] = None,
    as_json: Json = False,
) -> None:
    """Introduce machines that cannot reach each other, and forward for those that home routers keep apart.

    It trains nothing, and cannot read what it forwards. Ctrl-C ends it.
    """
    from shoal.runtime.launch.joining import this_machine
    from shoal.runtime.launch.reachability import Reach
    from shoal.runtime.launch.relaying import serve
    from shoal.transport.peering.invitation import Invitation
    from shoal.utils import units

    found = Invitation.find(" ".join(invitation)) if invitation else None

    def ready(made: Invitation, where: str) -> None:
        use = f"forwarding at {where}; where a run begins, type:\n\n  shoal host JOB --relay {made}\n"
        typer.echo(json.dumps({"invitation": str(made), "address": where}) if as_json else use)

    serve(
        found,
        label=name or this_machine(),
        reach=Reach(port=port, address=address),
        limit=None if limit is None else read("--limit", limit, units.bandwidth),
        ready=ready,
        say=lambda line: typer.echo(line, err=True),
    )


def _pasted() -> Invitation:
    """The invitation in whatever is pasted now. At a terminal, two empty lines in a row end the input."""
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


def _name_of(word: str) -> str:
    """The name of an invitation, of which somebody may have the whole line."""
    from shoal.transport.peering.invitation import MARKER, Invitation

    if MARKER in word.lower():
        return Invitation.find(word).admits.name
    if not re.fullmatch("[a-z2-7]{8}", word):
        raise UserError("no such invitation", key="--revoke", value=word, hint="`shoal invite --list` has their names")
    return word


def _until(end: int, *, revoked: bool) -> str:
    import time

    if revoked:
        return "revoked"
    return f"{'until' if end > time.time() else 'expired'} {time.strftime('%Y-%m-%d %H:%M', time.localtime(end))}"


def _coming(done: int, of: int, what: str) -> str:
    from shoal.utils.text import size

    return f"{what}: {size(done)} of {size(of)}" if of else what
