"""What must hold throughout any schedule. Each check yields a line for everything that does not."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import combinations, pairwise

import torch

from elastic import disks, lost_work, materials, revisions, slow_members, spikes
from elastic.large_groups import QUIET_S
from elastic.playing import Launch, Played
from elastic.schedules import AWAY, DETECTION_S, FOR_GOOD, SLOW, TIMING, Event
from shoal.elastic.closing import FINISHED_APART, FINISHING_APART, NOTHING_TO_END
from shoal.elastic.link_tests import LATE
from shoal.elastic.monitor import HICCUP_S

MEETING_STEPS = 2.5
"""A member finishes its step before it joins others, and takes one more if a failure among them delays the ballot."""
NOTICE_S = HICCUP_S + 2 * DETECTION_S
"""By then the members have agreed on what a cut means."""
LEAST_PROGRESS = 0.5
"""The share of a single process's fall in loss that a group with a faulty minority must reach at the same rate."""
LEAST_PACE = 0.75
"""A large group's share of the speeds of all its members but one. Whole samples do not divide as their speeds do."""
EPOCHS_PER_MEMBER = 2
"""The most epochs after the last event, for each member."""


def problems(played: Played) -> list[str]:
    checks = (
        *(_lasting_result, _admitted_differences, _no_repeated_work, _true_ending, _true_second_ending),
        lost_work.problems,
        *(_bounded_weights, _lasting_suspicion),
        *(_cheap_cuts, _cheap_slow_paths, _true_notes, _no_lasting_slowdown),
        *(_settled_roles, _used_transfers, _held_shards, _one_revision, spikes.problems),
    )
    return [problem for check in checks for problem in check(played)]


# ------------------------------------------------------------------------------------------- finished work is not lost


def _are_equal(one: materials.Weights, other: materials.Weights) -> bool:
    return all(torch.equal(one[name], other[name]) for name in one)


def _lasting_result(played: Played) -> Iterator[str]:
    """A model that a member has offered, or has finished with, is the one that it ends with."""
    for member, offered in played.announced.items():
        if not _are_equal(offered, played.exports.get(member, offered)):
            yield f"result: the finished model of {member} has changed"


def says_it_is_apart(launch: Launch) -> bool:
    return any(note == FINISHED_APART or note.endswith(FINISHING_APART) for note in launch.notes)


def _admitted_differences(played: Played) -> Iterator[str]:
    """Of two members that finish with different models, one says so. A latecomer only copies one of those."""
    silent = [member for member, launch in played.finishers.items() if not says_it_is_apart(launch)]
    silent = [member for member in silent if member != played.schedule.latecomer]
    for one, other in combinations(silent, 2):
        if not _are_equal(played.exports[one], played.exports[other]):
            yield f"result: neither {one} nor {other} says that their models differ"


def _peers_at(launch: Launch, time: float) -> list[str]:
    """The members with which it has last begun to train."""
    for at, report in reversed(launch.reports):
        if at <= time and report.kind in ("start", "members"):
            return launch.first_peers if report.kind == "start" else report.fields["peers"]
    return []


def _were_connected(played: Played, one: Launch, other: Launch, since: float, until: float) -> bool:
    schedule = played.schedule
    if max(one.began, other.began) + schedule.redial_s > since or min(one.ended, other.ended) < until:
        return False
    if any(event.at < until for launch in (one, other) for event in schedule.of(launch.member, *FOR_GOOD)):
        return False
    events = [*schedule.of(one.member, *AWAY, "ctrl-c"), *schedule.of(other.member, *AWAY, "ctrl-c")]
    apart = [event for event in events if event.kind != "cut" or {*event.members} == {one.member, other.member}]
    return not any(event.at < until and since < event.until for event in apart)


def _was_shut_out(played: Played, member: str, peers: list[str], since: float, until: float) -> bool:
    """Whether its path to one of `peers` was cut. It could then not join them, with whatever steps it was ahead."""
    cuts = [cut for cut in played.schedule.of(member, "cut") if not {*cut.members}.isdisjoint(peers)]
    return any(cut.at < until and since < cut.until for cut in cuts)


def _steps_of(played: Played, launch: Launch, generation: int | None = None) -> list[tuple[float, int]]:
    """When it has done which step; with a `generation`, only after so many returns."""
    events = [e for e in played.events_of("step") if e.peer == launch.member and launch.began < e.at <= launch.ended]
    return [(e.at, e.fields["step"]) for e in events if generation in (None, e.fields.get("generation", 0))]


def have_trained_apart(played: Played) -> bool:
    """Whether two members have each taken the same step in an epoch without the other."""
    steps = [{step: _peers_at(launch, at) for at, step in _steps_of(played, launch)} for launch in played.launches]
    return any(
        {*one[step]}.isdisjoint(other[step]) for one, other in combinations(steps, 2) for step in one.keys() & other
    )


def _no_repeated_work(played: Played) -> Iterator[str]:
    """Nobody takes a step that a member outside its epoch has done, once they have had the time to meet."""
    for generation in sorted({event.fields.get("generation", 0) for event in played.events_of("step")}):
        yield from _repeated_work(played, generation)


def _repeated_work(played: Played, generation: int) -> Iterator[str]:
    schedule = played.schedule
    steps = [(launch, _steps_of(played, launch, generation)) for launch in played.launches]
    for launch, own in steps:
        peers = {at: _peers_at(launch, at) for at, _ in own}
        for other, others in steps:
            meeting_s = DETECTION_S + MEETING_STEPS * max(map(schedule.own_step_s, (launch.member, other.member)))
            for at, step in own:
                is_apart = other.member not in peers[at]
                is_done = is_apart and any(done >= step and then < at - meeting_s for then, done in others)
                can_join = is_done and not _was_shut_out(played, other.member, peers[at], at - meeting_s, at)
                if can_join and _were_connected(played, launch, other, at - meeting_s, at):
                    yield f"work: {launch.member} repeats step {step} at {at:.0f} s, although it reaches {other.member}"
                    break


def _true_ending(played: Played) -> Iterator[str]:
    """`shoal end` stops every member that it does not name as unreached, and names none that it could reach."""
    schedule = played.schedule
    anchor = played.last_launch(schedule.anchor)
    if (host := played.ending) is None:
        if anchor.ended > schedule.ended_at + _ending_s(played):
            yield f"end: {schedule.anchor} runs until {anchor.ended:.0f} s"
        return
    meetings = [event for event in played.events_of("roles") if event.at <= host.ended]
    bypassed = meetings[-1].fields["bypassed"] if meetings else ()  # their links have stalled
    for launch in played.launches:
        if launch.member in host.outcome.unreached:
            if launch.member not in bypassed and _were_connected(
                played, host, launch, schedule.ended_at - _ending_s(played), host.ended
            ):
                yield f"end: {launch.member} is said not to answer"
        elif _has_joined_the_unreached(played, launch.member):
            continue
        elif any(at > host.ended + schedule.step_s for at, _ in _steps_of(played, launch)):
            yield f"end: {launch.member} trains on after the end at {host.ended:.0f} s"
    if host.ended > schedule.ended_at + _ending_s(played):
        yield f"end: it takes until {host.ended:.0f} s"


def _has_joined_the_unreached(played: Played, member: str) -> bool:
    """Whether it has never met the host, which cannot name it, but has met one that the host says may train on."""
    met = {
        other for event in played.events_of("roles") if member in (roles := event.fields["roles"]) for other in roles
    }
    return played.schedule.host not in met and not met.isdisjoint(played.ending.outcome.unreached)


def _ending_s(played: Played) -> float:
    """The time for a host to be called, for the slowest member's steps until they meet, and for a pool to save. With
    streamed deltas, a member that has just become slow may be two periods behind."""
    schedule = played.schedule
    saving_s = 0.0 if schedule.layout == TIMING else len(schedule.speeds) * materials.transfer_s(schedule)
    steps_s = MEETING_STEPS * max(map(schedule.own_step_s, schedule.speeds))
    if (slow := schedule.slow) is not None:
        steps_s = max(steps_s, (MEETING_STEPS + 2 * (schedule.period or 0)) * schedule.own_step_s(slow.member))
    return schedule.redial_s + NOTICE_S + steps_s + saving_s


def _true_second_ending(played: Played) -> Iterator[str]:
    """A further `shoal end` warns of members that may train on only if the first has."""
    if (again := played.second_ending) is None:
        return
    if again.error is not None or (NOTHING_TO_END in again.notes) == bool(played.ending.outcome.unreached):
        yield f"end: after {played.ending.notes[-1]!r}, a second one says {again.error or again.notes!r}"


# ------------------------------------------------------------------------------------------ a sound majority is obeyed


def _bounded_weights(played: Played) -> Iterator[str]:
    """While most workers are sound, the held-out loss is never above the untrained one, and falls by the end."""
    schedule = played.schedule
    if not schedule.defects:
        return
    untrained = materials.untrained_loss(schedule)
    anchor = played.last_launch(schedule.anchor)
    until = sound_until(played)
    if schedule.spike is not None and not anchor.has_finished:  # it may have stopped in the spike
        until = min(until, schedule.spike.step)
    rate = min((event.fields["rate"] for event in played.events_of("returned")), default=1.0)
    highest_final = untrained - rate * LEAST_PROGRESS * (untrained - materials.alone(schedule).loss)
    for step, loss in anchor.held_out_losses.items():
        if 0 < step <= until and not loss <= (highest_final if step == schedule.steps else untrained):
            yield f"bounds: the held-out loss is {loss:.4f} at step {step}, and {untrained:.4f} untrained"


def sound_until(played: Played) -> int:
    """The first step of an epoch in which half of the workers are faulty, because a sound member would not make the run
    faster and gets no samples. Nothing then shows which half is right. Without such an epoch, the run's length."""
    schedule = played.schedule
    for event in played.events_of("roles"):
        roles = event.fields["roles"]
        workers = {member for member, role in roles.items() if role == "worker"}
        unused = {member for member, role in roles.items() if role in ("standby", "spare")} - schedule.faulty
        if unused and schedule.anchor in roles and 2 * len(workers & schedule.faulty) >= len(workers) > 0:
            return event.fields["step"]
    return schedule.steps


def set_aside(played: Played) -> dict[str, float]:
    """Member → the first decision that names it as faulty."""
    found: dict[str, float] = {}
    for event in played.events_of("roles"):
        for member, report in event.fields["reports"].items():
            if report.get("faults", {}).get("is_set_aside"):
                found.setdefault(member, event.at)
    return found


def _lasting_suspicion(played: Played) -> Iterator[str]:
    """Only faulty members are set aside, and none of them trains with the anchor again before it is restarted."""
    schedule = played.schedule
    for note in sorted(_notes(played)):
        if (named := re.match(r"(\S+) computes a loss of", note)) and named[1] not in schedule.faulty:
            yield f"suspicion: {note}"
    for member, since in set_aside(played).items():
        if member not in schedule.faulty:
            yield f"suspicion: {member} is sound, but is set aside at {since:.0f} s"
        until = min(launch.ended for launch in played.launches if launch.member == member and launch.ended >= since)
        for event in played.events_of("roles"):
            roles = event.fields["roles"]
            is_training = event.fields["step"] < schedule.steps and schedule.anchor in roles
            if is_training and since <= event.at < until and roles.get(member) == "worker":
                yield f"suspicion: {member} is set aside at {since:.0f} s, and trains again at {event.at:.0f} s"


# ------------------------------------------------------------------------------------------ a path costs only a member


def _notes(played: Played) -> set[str]:
    return {note for launch in played.launches for note in launch.notes}


def _names(note: str, path: Event) -> bool:
    one, other = sorted(path.members)
    return note.startswith(
        (f"{one} cannot reach {other},", f"{other} cannot reach {one},", f"the path between {one} and {other} ")
    )


def _cheap_cuts(played: Played) -> Iterator[str]:
    """The anchor loses at most one end of a cut path, and a note names a path that stays cut."""
    schedule = played.schedule
    anchor = played.last_launch(schedule.anchor)
    for cut in schedule.of_kind("cut"):
        settled_at = cut.at + NOTICE_S + max(schedule.host_step_s, 2 * schedule.step_s)
        is_whole = {*cut.members} <= {*_peers_at(anchor, cut.at)}
        if not is_whole or settled_at > min(cut.until, anchor.ended):
            continue
        if {*cut.members}.isdisjoint(_peers_at(anchor, settled_at)):
            yield f"path: both {' and '.join(cut.members)} have left at {settled_at:.0f} s"
        if not any(_names(note, cut) for note in _notes(played)):
            yield f"path: no note names the cut between {' and '.join(cut.members)}"


def _pace(played: Played) -> float:
    """The job's steps per second just before the end, as a multiple of the fastest member's alone."""
    schedule = played.schedule
    steps = [(event.at, event.fields["step"]) for event in played.events_of("step") if event.at < schedule.ended_at]
    first_done = {step: at for at, step in reversed(steps)}
    recent = sorted((step, at) for step, at in first_done.items() if at > schedule.ended_at - QUIET_S)
    if len(recent) < 2:
        return 0.0
    first, since = recent[0]
    last, until = recent[-1]
    return schedule.step_s * (last - first) / (until - since)


def _cheap_slow_paths(played: Played) -> Iterator[str]:
    """In a long run, the group goes at the pace of those present, or of all but one if a note names a slow path."""
    schedule = played.schedule
    if schedule.layout != TIMING:
        return
    speeds = {member: speed for member, speed in schedule.speeds.items() if schedule.returns_at(member) is not None}
    paths = [path for path in schedule.of_kind(*SLOW) if {*path.members} <= speeds.keys()]
    expected = _useful_speed(played, speeds) - len(paths)
    if (pace := _pace(played)) < LEAST_PACE * expected:
        yield f"pace: the group is as fast as {pace:.1f} members, instead of {expected:g}"
    for path in paths:
        if not any(_names(note, path) for note in _notes(played)) and not _is_harmless(played, path):
            yield f"path: no note names the slow path between {' and '.join(path.members)}"


def _useful_speed(played: Played, speeds: dict[str, float]) -> float:
    """The sum of `speeds`. A member at half the speed doubles every other's share, which costs loss. So if the fastest
    alone have twice the job's batch, the group may leave out all the others."""
    schedule = played.schedule
    shares = [e.fields["shares"] for e in played.events_of("synchronisation") if e.at < schedule.ended_at][-1]
    fastest = {member for member, speed in speeds.items() if speed == 1.0}
    are_alone = all(member in fastest for member, share in shares.items() if share)
    return len(fastest) if are_alone and len(fastest) >= 2 * schedule.batch else sum(speeds.values())


def _is_harmless(played: Played, path: Event) -> bool:
    """Whether nobody can have noticed a slow `path`: the steps take as long as predicted, and its ends either both
    train, or have never trained together."""
    schedule = played.schedule
    choices = [event.fields for event in played.events_of("synchronisation") if event.at < schedule.ended_at]
    choice = choices[-1]
    predicted = schedule.step_s * sum(choice["shares"].values()) / schedule.batch / choice["step_s"]
    links = [event for event in played.events_of("link") if event.at > path.at]
    is_measured = any((event.peer, event.fields["to"]) == path.members for event in links)
    is_used = [all(each["shares"].get(member) for member in path.members) for each in choices]
    return (is_used[-1] or not any(is_used)) and not is_measured and LATE * _pace(played) > predicted


def _true_notes(played: Played) -> Iterator[str]:
    """No other path is called slow, unless a partition has held up its measurement."""
    paths = [*played.schedule.of_kind(*SLOW), *_stalled_measurements(played)]
    for note in sorted(_notes(played)):
        if note.startswith("the path between") and not any(_names(note, path) for path in paths):
            yield f"path: {note}"


def _stalled_measurements(played: Played) -> Iterator[Event]:
    """The paths across a partition whose measurements have ended with it."""
    for partition in played.schedule.of_kind("partition"):
        for link in played.events_of("link"):
            ends = link.peer, link.fields["to"]
            is_across = (ends[0] in partition.members) != (ends[1] in partition.members)
            if is_across and partition.until <= link.at <= partition.until + DETECTION_S:
                yield Event(partition.at, "slow path", ends)


# --------------------------------------------------------------------------------------------------------- roles settle


def _settled_roles(played: Played) -> Iterator[str]:
    """Few epochs follow the last event or return, and in a long run none begins shortly before the end."""
    schedule = played.schedule
    steady_at = max((event.until for event in schedule.events if event.kind != "shoal end"), default=0.0)
    steady_at = max([steady_at, *(event.at for event in played.events_of("returned"))])
    later = [event.at for event in played.events_of("roles") if steady_at < event.at < schedule.ended_at]
    is_restless = schedule.layout == TIMING and any(at > schedule.ended_at - QUIET_S for at in later)
    causes = len(schedule.speeds) + (schedule.slow is not None)  # slowness is noticed long after it has begun
    if is_restless or len(later) > EPOCHS_PER_MEMBER * causes:
        yield f"roles: {len(later)} epochs begin after the last event, the last at {later[-1]:.0f} s"


def _used_transfers(played: Played) -> Iterator[str]:
    """Nobody receives the model twice without having trained, unless something has happened in between."""
    arrivals = [event for event in played.events_of("renewal") if event.fields["reason"] == "the model has arrived"]
    changes = [*set_aside(played).values(), *(event.at for event in played.events_of("returned"))]
    for launch in played.launches:
        times = [each.at for each in arrivals if each.peer == launch.member and launch.began < each.at <= launch.ended]
        for first, second in pairwise(times):
            has_trained = any(first < at < second for at, _ in _steps_of(played, launch))
            failures = [event for event in played.schedule.events if event.kind not in ("join", "relaunch")]
            has_changed = any(first < at < second for at in changes)
            if not (has_trained or has_changed) and not any(
                e.at < second and first < e.until + NOTICE_S for e in failures
            ):
                yield f"roles: {launch.member} receives the model at {first:.0f} s and at {second:.0f} s, in vain"


def _no_lasting_slowdown(played: Played) -> Iterator[str]:
    return slow_members.problems(played.schedule, played.events)


def _held_shards(played: Played) -> Iterator[str]:
    for member, shard in sorted(played.unheld):
        yield f"shards: {member} trains on shard {shard} without having it"
    yield from disks.problems(played.disks)


def _one_revision(played: Played) -> Iterator[str]:
    return revisions.problems(played.used_settings)
