"""What the members' users do. Each action returns whether it took effect: an earlier one may have prevented it."""

from __future__ import annotations

import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path

from . import lending, materials, system
from .machines import Command
from .network import SERVER
from .pace import Brake, Pace
from .session import PERIOD, Member, Session, Violation, require_success

INTERRUPTED = 128 + signal.SIGINT
WAITING = "(waiting for|no member answers|loading their layers)"
"""How a command says why it makes no progress."""
RELAY_LINE = r"--relay (shoal1\w+)"
PROMPTS = ("cod eel", "pike ray", "tuna bass")


def host(session: Session) -> None:
    """Start the run, and wait for its invitation."""
    member = session.host
    if session.script.network == "shoal-relay":
        relay = session.start(session.new_member(SERVER, 1.0).machine, ["relay"])
        _await_output(session, relay, lambda: relay.last(RELAY_LINE), "its line")
        session.network.relay = str(relay.last(RELAY_LINE))
    if session.script.lent == "bystander":
        lending.add_bystander(session)
    _give_data(session, member, member.data)
    session.take_part(member, session.hosting_words(member.machine, member.data))
    member.folder = member.command.folder
    session.wait(lambda: member.command.invitation, "the host's invitation", hold=True)


def join(session: Session, member: Member, _: str = "") -> bool:
    if member.lent:
        return not member.running and lending.lend(session, member)
    inviters = [other for other in session.healthy if other is session.host or other.command.steps]
    if member.running or member.expelled or member.folder is not None or not inviters:
        return False
    words = ["join", _invitation(session, inviters[0]), *session.offer]
    if session.script.kind == "private":
        if not member.marker:
            _give_data(session, member, member.data)
        words += ["--data", member.data]
    member.acquainted.add(inviters[0])
    if not session.take_part(member, words):
        return False
    inviters[0].acquainted.add(member)
    member.folder = member.command.folder
    return True


def _invitation(session: Session, inviter: Member) -> str:
    """The one on its screen, or else a new one."""
    if inviter.command.invitation and not session.revoked:
        return inviter.command.invitation
    _await_worker(session, inviter)
    invitation = session.run(inviter.machine, "invite", inviter.run).invitation
    assert invitation is not None
    return invitation


def _await_worker(session: Session, member: Member) -> None:
    """Wait until the worker of `member` trains or says what it waits for."""
    command = member.command
    session.wait(lambda: not member.running or command.steps or command.last(WAITING), f"{command} to train or to wait")


def await_workers(session: Session) -> None:
    for member in session.healthy:
        _await_worker(session, member)


def _give_data(session: Session, member: Member, name: str) -> None:
    member.data = name
    member.marker = session.write_data(member.machine, name)
    session.markers.add(member.marker)


def ctrl_c(session: Session, member: Member, how: str = "") -> bool:
    if not member.active:
        return False
    member.may_end = True
    _interrupt(session, member.command, twice=how == "twice", may_fail=member.was_full)
    return True


def _interrupt(session: Session, command: Command, *, twice: bool = False, may_fail: bool = False) -> None:
    command.press_ctrl_c()
    if twice:
        session.pause(0.3)
        command.press_ctrl_c()
    session.wait(lambda: command.status is not None, f"{command} to end after Ctrl-C", share=0.2 if twice else 1.0)
    if command.status not in (INTERRUPTED, -signal.SIGINT):
        require_success(command, may_refuse=may_fail)
    if not twice and command.last("(had not stopped by itself)"):
        raise Violation(f"hang: after Ctrl-C, {command} had to kill its worker")


def kill(session: Session, member: Member, _: str = "") -> bool:
    if not member.active:
        return False
    member.may_end = True
    member.command.signal_all(signal.SIGKILL)
    session.wait(lambda: not member.running, f"{member.command} to die")
    return True


def suspend(session: Session, member: Member, _: str = "") -> bool:
    if not member.active:
        return False
    member.suspended = True
    member.command.signal_all(signal.SIGSTOP)
    return True


def wake(session: Session, member: Member, _: str = "") -> bool:
    if not member.suspended:
        return False
    member.suspended = False
    member.present_since = time.monotonic()
    member.command.signal_all(signal.SIGCONT)
    return True


def resume(session: Session, member: Member, how: str = "") -> bool:
    """Return with the command that was printed; or the host with the one it first "typed"; or with "other-data"."""
    if member.running or member.expelled:
        return False
    if member.folder is None or member.lent:
        return join(session, member)
    if how == "other-data" and not member.machine.is_full:
        return _resume_with_other_data(session, member)
    if how == "typed" and not member.moved and member.data == "notes.jsonl":
        # it does not name the run, so with several runs it may ask which one is meant
        ambiguous = any(owner is member for owner, _, _ in session.other_runs)
        if _reopen(session, member, [*member.commands[0].words, "--resume"], may_refuse=ambiguous):
            return True
    if _reopen(session, member, resume_words(session, member)):
        return True
    return member.machine.is_full and free(session, member) and resume(session, member)


def false_start(session: Session, member: Member, seconds: str) -> bool:
    """Type the command that resumes, and press Ctrl-C so many `seconds` after it has begun to work."""
    if member.running or member.expelled or member.folder is None:
        return False
    command = session.launch(member, resume_words(session, member))
    member.may_end = True
    session.wait(lambda: system.descendants(command.pid) or not member.running, f"{command} to begin", hold=True)
    session.pause(float(seconds))
    _interrupt(session, command, may_fail=member.was_full or not member.has_trained)
    return True


def resume_words(session: Session, member: Member) -> list[str]:
    """The printed command. Without one, or after the folder has moved, the manual's."""
    last = next(command for command in reversed(member.commands) if command.folder is not None)
    printed = [words for words in last.next_commands if words[0] in ("join", "host", "finetune")]
    if not printed or last.folder != member.folder:
        return ["join", member.run]
    nobody_left = not any(other.active for other in session.members.values())
    return printed[-1] if nobody_left else printed[0]


def _reopen(session: Session, member: Member, words: list[str], *, may_refuse: bool = False) -> bool:
    if not session.take_part(member, words, may_refuse=may_refuse):
        if may_refuse:
            require_success(member.command, may_refuse=True)
        return False
    if member.command.folder != member.folder:
        raise Violation(f"wrong run: {member.command} opened {member.command.folder} instead of {member.run}")
    return True


def _resume_with_other_data(session: Session, member: Member) -> bool:
    """A site withdraws its file and names another. The host first tries its original command, which may refuse."""
    _give_data(session, member, f"revised-{len(session.commands)}.jsonl")
    if member is session.host and not member.moved:
        words = [*session.hosting_words(member.machine, member.data), "--resume"]
        if not session.take_part(member, words, may_refuse=True):
            require_success(member.command, may_refuse=True)
        elif member.command.folder == member.folder:
            return True
        else:
            raise Violation(f"wrong run: {member.command} opened {member.command.folder} instead of {member.run}")
    return _reopen(session, member, ["join", member.run, "--data", member.data])


def chat(session: Session, member: Member, _: str = "") -> bool:
    if member.folder is None or member.suspended:
        return False
    pooled = session.script.kind == "pooled"
    if pooled and member.running:
        return _chat_through_stages(session, member)
    has_model = member is session.host or not pooled
    may_refuse = not (member.has_checkpoint and has_model) or member.machine.is_full
    command = session.run(member.machine, "chat", member.run, PROMPTS[0], "--max-tokens", "3", may_refuse=may_refuse)
    return command.status == 0


def _chat_through_stages(session: Session, member: Member) -> bool:
    """A training pool answers every prompt. One that waits for members says so."""
    _await_worker(session, member)
    if session.settle() and member in session.healthy:
        for prompt in PROMPTS[:2]:
            command = session.start(member.machine, ["chat", member.run, prompt, "--max-tokens", "3"])
            session.wait(lambda command=command: command.status is not None, f"{command} to answer")
            require_success(command, may_refuse=member.machine.is_full)
        return True
    command = session.start(member.machine, ["chat", member.run, PROMPTS[0], "--max-tokens", "3"])
    session.wait(lambda: command.status is not None or command.last(WAITING), f"{command} to reply")
    if command.status is None:
        _interrupt(session, command, may_fail=True)
        return True
    require_success(command, may_refuse=True)
    return command.status == 0


def export(session: Session, member: Member, _: str = "") -> bool:
    if member.folder is None or member.suspended:
        return False
    may_refuse = not member.has_checkpoint or member.machine.is_full
    adapter = session.export(member, member.run, may_refuse=may_refuse)
    if adapter is not None and not session.sends_signs:
        require_only(adapter, session.markers, f"the export of {member.name}")
    return adapter is not None


def require_only(adapter: materials.Adapter, markers: set[str], what: str) -> None:
    if leaked := materials.markers_in(adapter) - markers:
        raise Violation(f"leak: {what} was trained on data that its run was not given, marked {sorted(leaked)}")


def expel(session: Session, member: Member, name: str) -> bool:
    target = session.members[name]
    if not target.has_trained or target.suspended or not session.settle() or member not in session.healthy:
        return False
    if target not in member.acquainted or (target.running and target not in session.healthy):
        return False
    target.may_end = target.expelled = session.revoked = True
    session.run(member.machine, "expel", name.lower(), member.run)
    if target.running:
        session.wait(lambda: not target.running, f"{target.command} to end after it was expelled")
        if not target.command.last("(expelled)"):
            raise Violation(f"failure: {target.command} did not say that it was expelled")
    return True


def clear_cache(session: Session, member: Member, how: str = "") -> bool:
    """Delete the folder, or use Shoal's "command"."""
    if not member.machine.cache.exists():
        return False
    if how == "command":
        session.run(member.machine, "cache", "--clear")
    else:
        shutil.rmtree(member.machine.cache, ignore_errors=True)  # a running command may write to it meanwhile
    return True


def readdress(session: Session, member: Member, _: str = "") -> bool:
    session.network.readdress(member.name)
    return True


def link(session: Session, member: Member, quality: str) -> bool:
    session.network.set_link(member.name, quality)
    return True


def move(session: Session, member: Member, _: str = "") -> bool:
    if member.folder is None or member.running:
        return False
    target = member.machine.work / f"kept {len(session.commands)}" / f"{member.folder.name}-old"
    target.parent.mkdir(exist_ok=True)
    member.folder = member.folder.rename(target)
    member.moved = True
    return True


def fill(session: Session, member: Member, _: str = "") -> bool:
    member.machine.fill()
    member.was_full = True
    return True


def free(session: Session, member: Member, _: str = "") -> bool:
    member.machine.free()
    return True


def second_run(session: Session, member: Member, _: str = "") -> bool:
    """Host the same job on other data, and stop it after a few steps. A stranger joins if it cannot train alone."""
    if member.machine.is_full or member.suspended:
        return False
    brake = Brake(Pace(0.3), 1.0, session.batch, stalls=False)
    data = "other/notes.jsonl"
    markers = {session.write_data(member.machine, data)}
    hosting = session.start(member.machine, session.hosting_words(member.machine, data), brake)
    commands = {member: hosting}
    _await_output(session, hosting, lambda: hosting.invitation, "its invitation")
    if session.script.kind != "data-parallel":
        stranger = session.new_member("stranger", 1.0)
        words = ["join", str(hosting.invitation), *session.offer]
        if session.script.kind == "private":
            markers.add(session.write_data(stranger.machine, stranger.data))
            words += ["--data", stranger.data]
        commands[stranger] = session.start(stranger.machine, words, brake)
    last = list(commands.values())[-1]
    _await_output(session, last, lambda: len(last.steps) > 2 * PERIOD, "a few steps")
    for command in reversed(commands.values()):
        _interrupt(session, command)
    if hosting.folder == member.folder:
        raise Violation(f"wrong run: {hosting} opened the folder of the first run")
    for owner, command in commands.items():
        _record_second_run(session, owner, command.folder, markers)
    return True


def _await_output(session: Session, command: Command, printed: Callable[[], object], what: str) -> None:
    session.wait(lambda: printed() or command.status is not None, f"{command} to print {what}", hold=True)
    if command.status is not None:
        require_success(command)


def _record_second_run(session: Session, owner: Member, folder: Path | None, markers: set[str]) -> None:
    assert folder is not None
    adapter = session.export(owner, str(folder))
    assert adapter is not None
    require_only(adapter, markers, f"the second run's export of {owner.name}")
    if missing := markers - materials.markers_in(adapter):
        raise Violation(f"unused data: the second run was not trained on the files marked {sorted(missing)}")
    session.other_runs.append((owner, folder, adapter))


BY_VERB: dict[str, Callable[[Session, Member, str], bool]] = {
    "join": join,
    "ctrl-c": ctrl_c,
    "kill": kill,
    "suspend": suspend,
    "wake": wake,
    "resume": resume,
    "false-start": false_start,
    "chat": chat,
    "export": export,
    "expel": expel,
    "clear-cache": clear_cache,
    "readdress": readdress,
    "link": link,
    "move": move,
    "fill": fill,
    "free": free,
    "second-run": second_run,
}
