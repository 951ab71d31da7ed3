"""The end of a scenario: the members return, the run finishes, and its exports are compared."""

from __future__ import annotations

import fcntl
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from shoal.processes.logs import read_events

from . import actions, lending, materials
from .scripts import EXACT_LINKS
from .session import PERIOD, STEPS, Inconclusive, Member, Session, Violation

PATIENT_STEPS = 20
STREAMED = "streamed deltas"
STREAMED_STEPS = 10
"""That check applies if members have taken so many steps while they sent each other deltas."""
ROUNDING = 5e-5
"""How far float32 sums in another order move a weight during a run. A single step moves it about 2e-3."""


@dataclass(frozen=True)
class Exports:
    """A member's adapter after the last step, and the step and adapter that it exports by default.

    Args:
        lacks_best: its export has said that it has no checkpoint of the best step.
    """

    last: materials.Adapter | None
    step: str | None
    result: materials.Adapter | None
    lacks_best: bool = False


def finish(session: Session, references: Path) -> list[str]:
    """Finish the run and check its results. Returns the names of the optional checks that applied.

    Args:
        references: a folder in which scenarios share the results of single processes.
    """
    late = _gather(session)
    finishers = [member for member in session.members.values() if member.running]
    together_from = session.step
    session.log("full speed")
    session.actions_left = None
    _await_last_step(session, finishers)
    checks = ["full disk"] if any(member.was_full for member in finishers) else []
    if keepers := _wake_host(session, finishers):
        checks.append("kept result")
    lending.end_loans(session)
    present = list(dict.fromkeys([*finishers, *([session.host] if keepers else [])]))
    savers = [member for member in present if member.command.status == 0 or member in keepers]
    exports = {member.name: _final_export(session, member) for member in savers}
    is_best_absent = all(each.lacks_best for each in exports.values())  # only a late member was there at that step
    for member in [member for member in (*late, *finishers) if member not in savers]:
        if server := next((other for other in savers if other in member.acquainted), None):
            checks.append("late member")
            exports[member.name] = _fetch_result(session, member, server)
            if is_best_absent:
                exports[server.name] = _require_best(session, server, exports[server.name], exports[member.name])
    adapter = _require_equal({name: each.last for name, each in exports.items()})
    if is_best_absent and "late member" in checks:
        exports = {name: each for name, each in exports.items() if not each.lacks_best} or exports
    steps = {name: each.step for name, each in exports.items()}
    if len(set(steps.values())) > 1:
        raise Violation(f"unequal exports: the members export the steps {steps}")
    _require_equal({name: each.result for name, each in exports.items()})
    if str(STEPS) not in steps.values():
        checks.append("best step")
    if any(member.lent for member in savers):
        checks.append("lent member")
    if len(_streamed_steps(session)) >= STREAMED_STEPS:
        checks.append(STREAMED)

    if not session.sends_signs:
        actions.require_only(adapter, session.markers, "the final model")
    if together_from > STEPS - 2 * PERIOD:
        raise Inconclusive("the members were together only for the last steps")
    expected = {member.marker for member in finishers if member.marker}
    if missing := expected - materials.markers_in(adapter):
        raise Violation(f"unused data: the final model was not trained on the files marked {sorted(missing)}")
    for owner, folder, before in session.other_runs:
        if owner.name in session.members and not owner.machine.is_full:
            _require_equal({"the second run before": before, "after": session.export(owner, str(folder))})
    if _equals_one_process(session):
        checks.append("one process")
        difference = materials.distance(adapter, _one_process(session, references))
        session.log(f"the distance from one process is {difference:.2g}")
        if difference > ROUNDING:
            raise Violation(f"wrong result: the final model differs from one process's by {difference:.2g}")
    return checks


def _gather(session: Session) -> list[Member]:
    """Bring back all members but a late one, which is returned, and wait until they train together."""
    members = [member for member in session.members.values() if not member.expelled]
    full = [member for member in members if member.machine.is_full and member.running]
    for member in members:
        actions.wake(session, member)
        member.machine.free()
    late = [member for member in members if member.name == session.script.late]
    late = [member for member in late if member.has_trained and not member.running]
    if sum(member.has_trained for member in members if member not in late) < session.needed or (
        session.script.rewarded and session.host in late
    ):
        late = []
    away = [member for member in members if member not in late]
    for _ in range(3):  # one may give up because of what it met earlier, or while those it needs are still away
        for member in away:
            if member.folder is not None or not session.can_train(session.healthy):
                actions.resume(session, member)
        if session.settle() and all(member.running for member in away if member.folder is not None):
            break
    else:
        raise Inconclusive("the members that returned need not be able to train")
    for member in members:
        member.was_full = False
    for member in full:
        if sum(not other.lent for other in session.healthy) > 1:
            actions.fill(session, member)
    return late


def _await_last_step(session: Session, finishers: list[Member]) -> None:
    """A member that a full disk stops before the last step makes room and returns, if the others need it."""

    def stranded() -> bool:
        running = [member for member in finishers if member.running]
        return session.step < STEPS and running != finishers and not session.can_train(running)

    def all_have_ended() -> bool:
        return not any(member.running and not member.is_keeping for member in finishers if not member.lent)

    _await_end(session, lambda: stranded() or all_have_ended())
    if stranded():
        for member in finishers:
            member.machine.free()
            actions.resume(session, member)
        _await_end(session, all_have_ended)


def _await_end(session: Session, has_ended: Callable[[], bool]) -> None:
    """On slow links the remaining steps may outlast the patience, so every `PATIENT_STEPS` new ones renew it."""
    while not has_ended():
        goal = session.step + PATIENT_STEPS
        session.wait(lambda goal=goal: has_ended() or session.step >= goal, "the run to finish")


def _wake_host(session: Session, finishers: list[Member]) -> list[Member]:
    """A host that lacks the result returns, and the members that have kept it exit. Returns those."""
    host = session.host
    if host in finishers and host.command.status == 0:
        if keeper := next((member for member in finishers if member.is_keeping), None):
            raise Violation(f"hang: {keeper.command} keeps the result for a host that has it")
        return []
    keepers = [member for member in finishers if member.running]
    session.wait(lambda: all(member.is_keeping or not member.running for member in keepers), "the result to be kept")
    keepers = [member for member in keepers if member.running]
    if not any(member in host.acquainted for member in keepers):
        raise Inconclusive("the host has not met a member that keeps the result")
    session.log("the host comes for the result")
    host.machine.free()
    actions.resume(session, host)
    leaving = [host, *(member for member in keepers if not member.lent)]
    session.wait(lambda: not any(member.running for member in leaving), "the host to get the result, and all to exit")
    return keepers


def _streamed_steps(session: Session) -> set[int]:
    """By the members' logs, the steps during which several of them exchanged streamed deltas."""
    steps = set[int]()
    folders = [member.folder for member in session.members.values() if member.folder is not None]
    for log in (log for folder in folders for log in folder.glob("events/*.jsonl")):
        streams = False
        for event in read_events(log):
            if event.kind == "synchronisation":
                mixing = event.fields["mixing"]
                is_adaptive = isinstance(mixing, dict) and mixing["name"] == "adaptive"  # or only a name
                streams = is_adaptive and "period" in mixing and len(event.fields["shares"]) > 1
            elif event.kind == "step" and streams:
                steps.add(event.fields["step"])
    return steps


def _fetch_result(session: Session, member: Member, server: Member) -> Exports:
    """`server` brings the finished run up again, and `member` returns to it."""
    session.log(f"{member.name} comes late")
    for each in (member, server):
        each.machine.free()
    session.take_part(server, ["join", server.run, "--serve"])
    serving = server.command
    session.wait(lambda: serving.last("(until Ctrl-C)") or not server.running, f"{serving} to serve")
    if not server.running:
        raise Violation(f"early end: {serving} does not serve")
    actions.resume(session, member)
    session.wait(lambda: not member.running, f"{member.command} to fetch the final model")
    actions.ctrl_c(session, server)
    return _final_export(session, member)


def _require_best(session: Session, server: Member, before: Exports, late: Exports) -> Exports:
    """The exports of a `server` that lacked the best model, after the visit of a `late` member that may have it."""
    adapter = session.export(server, server.run)
    step = session.commands[-1].last(r"after (\d+) step")
    if step != late.step:
        raise Violation(f"unequal exports: {server.name} exports step {step} after a visitor with step {late.step}")
    return Exports(before.last, step, adapter, late.lacks_best)


def _final_export(session: Session, member: Member) -> Exports:
    if member.command.last(r"^done +(\d+) of") != str(STEPS):
        raise Violation(f"early end: {member.command} does not report {STEPS} steps as done")
    printed = [words for words in member.command.next_commands if words[0] == "export"]
    if not printed:
        raise Violation(f"no result: {member.command} does not suggest an export")
    adapter = session.export(member, printed[0][1])
    step = session.commands[-1].last(r"after (\d+) step")
    if step == str(STEPS):
        return Exports(adapter, step, adapter, lacks_best=bool(session.commands[-1].last("(has no checkpoint of it)")))
    if not session.script.overfits:
        raise Violation(f"no result: {member.name} exports step {step} of {STEPS}")
    return Exports(session.export(member, printed[0][1], "--step", str(STEPS)), step, adapter)


def _require_equal(adapters: dict[str, materials.Adapter | None]) -> materials.Adapter:
    (first, adapter), *others = adapters.items()
    assert adapter is not None
    for name, other in others:
        assert other is not None
        if difference := materials.distance(adapter, other):
            raise Violation(f"unequal exports: {first} and {name} differ by {difference:.2g}")
    return adapter


def _equals_one_process(session: Session) -> bool:
    """A pool with exact links does. So does all-reduce, unless members have trained apart and averaged their models."""
    if session.script.rewarded:  # rounding may change a sampled token
        return False
    if session.script.kind == "pooled":
        return EXACT_LINKS in session.script.settings
    if "mixing.name=all-reduce" not in session.script.settings:
        return False
    commands = [command for member in session.members.values() for command in member.commands]
    return not any(command.last("(continuing alone|trained twice)") for command in commands)


def _one_process(session: Session, references: Path) -> materials.Adapter:
    """The result of ``shoal train`` with one worker on the host's job."""
    script = session.script
    folder = references / f"{script.kind}-{script.start}-{script.overfits}"
    references.mkdir(exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            member = session.new_member("reference", 1.0)
            materials.write_records(member.machine.work / member.data, session.host.marker)
            words = [word for word in session.hosting_words(member.machine, member.data) if word != "--host"]
            words = [word for word in words if word not in (*session.offer, *session.network.relay_words)]
            words[0] = "train" if script.start == "host" else "finetune"
            words += ["--workers", "1", "--set", "plan.name=data-parallel", "--set", "run.precision=float32"]
            training = session.run(member.machine, *words)
            session.run(member.machine, "export", str(training.folder), "--out", "adapter", "--step", str(STEPS))
            shutil.copytree(member.machine.work / "adapter", folder)
    return materials.read_adapter(folder)
