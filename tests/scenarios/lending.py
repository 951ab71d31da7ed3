"""A member whose machine is lent to the host. Its one command stays in the run until that ends."""

from __future__ import annotations

from .machines import Command
from .session import Member, Session, Violation, require_success


def lend(session: Session, member: Member) -> bool:
    """Type ``shoal lend``, for the first time or again."""
    host = session.host
    if member.commands:
        words = member.command.words
    elif host in session.healthy:
        words = [*_lending_words(session), *session.offer]
    else:
        return False
    command = session.launch(member, words)
    member.may_end = False
    session.wait(lambda: command.last("(waiting for a run)"), f"{command} to wait for a run", hold=True)
    if host in session.healthy:
        session.wait(lambda: command.folder or host not in session.healthy, f"{command} to join", hold=True)
        if member.folder not in (None, command.folder):
            raise Violation(f"wrong run: {command} opened {command.folder} instead of {member.run}")
        member.folder = command.folder
    member.acquainted.add(host)
    host.acquainted.add(member)
    return True


def _lending_words(session: Session) -> list[str]:
    borrowing = session.run(session.host.machine, "borrow", *session.network.relay_words)
    return ["lend", str(borrowing.last(r"^\s*shoal lend (shoal1\w+)$"))]


def add_bystander(session: Session) -> None:
    """Lend a machine with a data file to the host of a private run, which it must never join."""
    bystander = session.new_member("bystander", 1.0)
    session.write_data(bystander.machine, bystander.data)
    session.start(bystander.machine, _lending_words(session), bystander.brake)


def is_idle(command: Command) -> bool:
    return command.last("(waiting for|joining) a run") == "waiting for"


def end_loans(session: Session) -> None:
    """After the run, the host ends the arrangement, and with it the lent members' commands."""
    for command in session.commands:
        if command.machine.name == "bystander" and (command.status is not None or command.last("(joining a run)")):
            raise Violation(f"leak: {command} was asked into a private run, or has ended")
    for member in session.members.values():
        if member.lent and member.running:
            session.wait(lambda member=member: is_idle(member.command), f"{member.command} to leave the finished run")
            session.host.machine.free()
            session.run(session.host.machine, "borrow", "--end", "all")
            session.wait(lambda member=member: not member.running, f"{member.command} to end with its loan")
            require_success(member.command)
