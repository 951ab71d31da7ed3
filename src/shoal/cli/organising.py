"""``shoal invite``, ``expel`` and ``organisers``: control who joins an elastic run."""

from __future__ import annotations

import json
import re
import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal.cli.commands import app
from shoal.cli.options import AsJson, ElasticRun
from shoal.errors import UserError
from shoal.launcher.spec import INVITE_FOR
from shoal.utils.terminal import echo
from shoal.utils.units import parse_option, seconds

if TYPE_CHECKING:
    from shoal.roster.credentials import NetworkFolder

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
ORGANISERS_EXAMPLES = """\
\b
Examples:
  shoal organisers --reserve
  shoal organisers --add node-b
  shoal organisers --everybody
"""


@app.command(epilog=INVITE_EXAMPLES, short_help="Create, list or revoke invitations.")
def invite(
    run: ElasticRun = None,
    lasting: Annotated[
        str, typer.Option("--for", metavar="TIME", help="How long the invitation is valid.")
    ] = INVITE_FOR,
    revoke: Annotated[
        list[str] | None,
        typer.Option("--revoke", metavar="NAME", help="Revoke an invitation, by its name or full text; repeatable."),
    ] = None,
    listed: Annotated[
        bool, typer.Option("--list", help="List the invitations created here, with their expiry times.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Print a new invitation to the elastic run on this machine. `shoal organisers` says who may.

    A revocation reaches all members in about a second. Machines that have already joined with the invitation stay.
    """
    from shoal.roster.active_runs import find
    from shoal.roster.credentials import NetworkFolder

    there = find(run)
    network = NetworkFolder(there.folder)
    if revoke:
        network.rights.refuse_unless_organiser("revoke invitations")
        names = [_name_of(word) for word in revoke]
        network.revoke(names)
        echo(json.dumps({"revoked": names}) if as_json else f"revoked: {', '.join(names)}")
    elif listed:
        made, gone = network.invitations(), network.revoked()
        rows = [{"name": name, "expires": end, "revoked": name in gone} for name, end in made.items()]
        lines = [f"{row['name']}  {_until(row['expires'], revoked=row['revoked'])}" for row in rows]
        echo(json.dumps(rows) if as_json else "\n".join(lines or ["no invitation was created here"]))
    else:
        text, fields = _new_invitation(network, parse_option("--for", lasting, seconds))
        if network.rights.organisers().is_reserved:
            network.await_workers()  # a new organiser's worker has yet to publish the key that signs the invitation
        echo(json.dumps(fields) if as_json else text)


@app.command(epilog=EXPEL_EXAMPLES, short_help="Remove a member from the run permanently.")
def expel(
    peer: Annotated[str, typer.Argument(metavar="PEER", help="The member's name, as `shoal peers` shows it.")],
    run: ElasticRun = None,
    because: Annotated[str, typer.Option("--because", metavar="TEXT", help="Reason shown to the member.")] = "",
    as_json: AsJson = False,
) -> None:
    """Remove PEER permanently from the elastic run on this machine.

    All members learn of it in about a second and continue without PEER, which is notified and stops. Its devices are
    banned, and a new invitation replaces the one that it joined with. A member that has left is refused when it
    returns. Nobody can expel the host.
    """
    from shoal.cli.members import machine_named
    from shoal.roster.active_runs import find
    from shoal.roster.credentials import NetworkFolder
    from shoal.transport.peering.keys import key_part

    network = NetworkFolder(find(run).folder)
    network.rights.refuse_unless_organiser("expel")
    workers = machine_named(peer, network, key="PEER")
    name = workers[0].peer
    if name in {view.me for view in network.views()}:
        raise UserError("this is a worker of this machine", key="PEER", value=name, hint="to leave, type: shoal leave")
    if network.rights.organisers().is_host(name):
        raise UserError("nobody can expel the host", key="PEER", value=name, hint="to leave, type: shoal leave")
    network.expel({key_part(worker.peer): because for worker in workers})
    ended = workers[0].came_with
    if ended:
        network.revoke([ended])
    network.await_workers()
    text = f"expelled: {name}"
    report: dict[str, Any] = {"expelled": name, "revoked": [ended] if ended else []}
    if ended:
        text += f"; its invitation, {ended}, is revoked"
    if ended and network.views():
        left_s = network.invitations().get(ended, 0) - time.time()
        offer, report["replacement"] = _new_invitation(network, left_s if left_s > 0 else seconds(INVITE_FOR))
        text += f"\n{offer}"
    echo(json.dumps(report) if as_json else text)


@app.command(epilog=ORGANISERS_EXAMPLES, short_help="Show or change who may invite and expel.")
def organisers(
    run: ElasticRun = None,
    reserve: Annotated[bool, typer.Option("--reserve", help="Only the host and those that it adds.")] = False,
    add: Annotated[
        list[str] | None,
        typer.Option("--add", metavar="PEER", help="Also this member; implies --reserve; repeatable."),
    ] = None,
    remove: Annotated[
        list[str] | None,
        typer.Option("--remove", metavar="PEER", help="No longer this member, whose invitations end; repeatable."),
    ] = None,
    everybody: Annotated[bool, typer.Option("--everybody", help="Every member.")] = False,
    as_json: AsJson = False,
) -> None:
    """Show who may invite and expel in the elastic run on this machine. The host can change it.

    At first that is every member, or with `shoal pretrain` only the host. Reserving these rights ends all earlier
    invitations, and prints a new one.
    """
    from shoal.cli.members import machines_with
    from shoal.roster.active_runs import find
    from shoal.roster.credentials import NetworkFolder

    if everybody and (reserve or add or remove):
        raise UserError("it contradicts the other options", key="--everybody", hint="give it alone")
    network = NetworkFolder(find(run).folder)
    if not network.views():
        raise UserError("this machine's worker is still starting", file=str(network.root.parent), hint="try again")
    was_reserved = network.rights.organisers().is_reserved
    if everybody or reserve or add or remove:
        network.rights.refuse_unless_host()
        if remove and not (was_reserved or reserve or add):
            raise UserError("every member may invite and expel", key="--remove", hint="use --reserve")
        appointed = {*(network.rights.appointed() or ())} | _key_parts(add, network, "--add")
        network.rights.appoint(None if everybody else appointed - _key_parts(remove, network, "--remove"))
        network.await_workers()
    rules = network.rights.organisers().rules
    allowed = {*rules.hosts, *(rules.appointed or ())} - network.expelled().keys()
    listed = None if rules.appointed is None else machines_with(allowed, network)
    text = f"who may invite and expel: {'every member' if listed is None else ', '.join(listed)}"
    report: dict[str, Any] = {"organisers": listed}
    if listed is not None and not was_reserved:
        offer, report["replacement"] = _new_invitation(network, seconds(INVITE_FOR))
        text += f"\nearlier invitations no longer work\n{offer}"
    echo(json.dumps(report) if as_json else text)


def _key_parts(words: list[str] | None, network: NetworkFolder, flag: str) -> set[str]:
    """Of all workers of the machines that `words` name."""
    from shoal.cli.members import machine_named
    from shoal.transport.peering.keys import key_part

    return {key_part(worker.peer) for word in words or () for worker in machine_named(word, network, key=flag)}


def _new_invitation(network: NetworkFolder, validity_s: float) -> tuple[str, dict[str, Any]]:
    """Create one, and return it for people and for programs."""
    from shoal.club.reachability import access_of
    from shoal.launcher.invitation_texts import invitation_json, offer_text

    invitation = network.invite(time.time() + validity_s)
    access = access_of(invitation, network)
    return offer_text(invitation, validity_s, access, network.needs), invitation_json(invitation, access, network.needs)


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
