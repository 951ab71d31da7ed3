"""``shoal leave``, ``end``, ``peers``, ``invite`` and ``expel``: manage an elastic run on this machine."""

from __future__ import annotations

import json
import re
import time
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from shoal.cli.completion import complete_run
from shoal.cli.launching import launch_and_exit
from shoal.cli.options import AsJson, JsonLines
from shoal.errors import UserError
from shoal.launcher.spec import Elastic, JoinSource, LaunchSpec
from shoal.utils.terminal import echo
from shoal.utils.units import parse_option, seconds
from shoal.utils.waiting import waiting

LEAVE_EXAMPLES = "\b\nExample:\n  shoal leave"
END_EXAMPLES = "\b\nExamples:\n  shoal end\n  shoal end runs/job-open/1   after you have left it"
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
  shoal expel node-b
  shoal expel node-b-qmtpriry --because "faulty GPU"
"""

ElasticRun = Annotated[
    Path | None,
    typer.Argument(metavar="[RUN]", help="The run's folder, if several are active here.", autocompletion=complete_run),
]


def add_to(app: typer.Typer) -> None:
    app.command(epilog=LEAVE_EXAMPLES, short_help="Leave the run; the other members continue.")(leave)
    app.command(epilog=END_EXAMPLES, short_help="As the host, stop the run for all members.")(end)
    app.command(epilog=PEERS_EXAMPLES, short_help="List the members with their state, speed and latency.")(peers)
    app.command(epilog=INVITE_EXAMPLES, short_help="Create, list or revoke invitations.")(invite)
    app.command(epilog=EXPEL_EXAMPLES, short_help="Remove a member from the run permanently.")(expel)


def leave(run: ElasticRun = None) -> None:
    """Leave the elastic run on this machine, like Ctrl-C in its terminal. The other members continue."""
    from shoal.runtime.roster.credentials import find, is_going_on

    there = find(run)
    there.ask_to_leave()
    with waiting("leaving", silent=False):
        while is_going_on(there.folder):
            time.sleep(0.1)
    echo(f"left {there.folder}")


def end(
    run: Annotated[
        Path | None,
        typer.Argument(
            metavar="[RUN]", help="The run's folder, unless it is the one active here.", autocompletion=complete_run
        ),
    ] = None,
    as_json: JsonLines = False,
) -> None:
    """Stop an elastic run that this machine has hosted, for all its members. They save, and the run can be resumed.

    If this machine has left the run, it returns to tell them. If they have finished, it gets their model instead.
    """
    from shoal.runtime.roster.credentials import NetworkFolder, active_run, find, is_going_on

    folder = find(None).folder if run is None else run
    network = NetworkFolder(folder)
    identity = network.charter.run
    network.refuse_unless_host()
    if (active := active_run(identity)) is None:
        source = JoinSource(invitation=str(folder), ends=True)
        launch_and_exit(LaunchSpec(source=source, placement=Elastic()), as_json=as_json)
    NetworkFolder(active.folder).request_ending()
    with waiting("ending the run", silent=as_json):
        while is_going_on(active.folder):
            time.sleep(0.1)
    echo(json.dumps({"kind": "ended", "folder": str(active.folder)}) if as_json else f"ended {active.folder}")


def peers(run: ElasticRun = None, as_json: AsJson = False) -> None:
    """List the members of the elastic run here, with their state, throughput, latency, packet loss and traffic."""
    from shoal.cli.members import peer_lines
    from shoal.runtime.roster.credentials import NetworkFolder, find

    there = find(run)
    network = NetworkFolder(there.folder)
    views = network.views()
    former = network.former_members()
    if as_json:
        left = [member.peer for member in former]
        echo(json.dumps({"folder": str(there.folder), "workers": [asdict(view) for view in views], "left": left}))
    else:
        echo("\n".join(peer_lines(views, former) if views else ["this machine's worker is still starting"]))


def invite(
    run: ElasticRun = None,
    lasting: Annotated[str, typer.Option("--for", metavar="TIME", help="How long the invitation is valid.")] = "24h",
    revoke: Annotated[
        list[str] | None,
        typer.Option("--revoke", metavar="NAME", help="Revoke an invitation, by its name or full text; repeatable."),
    ] = None,
    listed: Annotated[
        bool, typer.Option("--list", help="List the invitations created here, with their expiry times.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Print a new invitation to the elastic run on this machine. Any member can invite.

    A revocation reaches all members in about a second. Machines that have already joined with the invitation stay.
    """
    from shoal.launcher.invitation_texts import conditions_text, invitation_json, invitation_text
    from shoal.runtime.members.reachability import access_of
    from shoal.runtime.roster.credentials import NetworkFolder, find

    there = find(run)
    network = NetworkFolder(there.folder)
    if revoke:
        names = [_name_of(word) for word in revoke]
        network.revoke(names)
        echo(json.dumps({"revoked": names}) if as_json else f"revoked: {', '.join(names)}")
    elif listed:
        made, gone = network.invitations(), network.revoked()
        rows = [{"name": name, "expires": end, "revoked": name in gone} for name, end in made.items()]
        lines = [f"{row['name']}  {_until(row['expires'], revoked=row['revoked'])}" for row in rows]
        echo(json.dumps(rows) if as_json else "\n".join(lines or ["no invitation was created here"]))
    else:
        span = parse_option("--for", lasting, seconds)
        made = network.invite(time.time() + span)
        access = access_of(made, network)
        text = f"{invitation_text(made, span)}\n{conditions_text(access, network.needs)}"
        echo(json.dumps(invitation_json(made, access, network.needs)) if as_json else text)


def expel(
    peer: Annotated[str, typer.Argument(metavar="PEER", help="The member's name, as `shoal peers` shows it.")],
    run: ElasticRun = None,
    because: Annotated[str, typer.Option("--because", metavar="TEXT", help="Reason shown to the member.")] = "",
    as_json: AsJson = False,
) -> None:
    """Remove PEER permanently from the elastic run on this machine.

    All members learn of it in about a second and continue without PEER, which is notified and stops. Its devices are
    banned, and the invitation that it joined with is revoked. A member that has left is refused when it returns.
    """
    from shoal.cli.members import resolve_machine
    from shoal.runtime.roster.credentials import MemberView, NetworkFolder, find
    from shoal.transport.peering.keys import key_part

    network = NetworkFolder(find(run).folder)
    views = network.views()
    present = [seen for view in views for seen in view.others]
    contacts = [MemberView(peer=contact.peer, part="member") for contact in network.contacts()]
    workers = resolve_machine(peer, present, network.former_members(), contacts)
    name = workers[0].peer
    if name in {view.me for view in views}:
        raise UserError("this is a worker of this machine", key="PEER", value=name, hint="to leave, type: shoal leave")
    network.expel({key_part(worker.peer): because for worker in workers})
    ended = workers[0].came_with
    if ended:
        network.revoke([ended])
    network.await_workers()
    text = f"expelled: {name}" + (f"; its invitation, {ended}, is revoked" if ended else "")
    echo(json.dumps({"expelled": name, "revoked": [ended] if ended else []}) if as_json else text)


def _name_of(word: str) -> str:
    """The name of an invitation, given its name or its full text."""
    from shoal.transport.peering.invitation import MARKER, Invitation

    if MARKER in word.lower():
        return Invitation.find(word).admits.name
    if not re.fullmatch("[a-z2-7]{8}", word):
        raise UserError("no such invitation", key="--revoke", value=word, hint="see `shoal invite --list`")
    return word


def _until(end: int, *, revoked: bool) -> str:
    if revoked:
        return "revoked"
    return f"{'until' if end > time.time() else 'expired'} {time.strftime('%Y-%m-%d %H:%M', time.localtime(end))}"
