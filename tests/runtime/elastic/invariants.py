"""What must hold throughout any schedule. Each check yields a line for everything that does not."""

from __future__ import annotations

from collections.abc import Iterator

import torch

from runtime.elastic.playing import Launch, Played
from runtime.elastic.schedules import AWAY, DETECTION_S, Event
from shoal.runtime.elastic.monitor import HICCUP_S

MEETING_STEPS = 2.5
"""A member finishes its step before it joins others, and takes one more if a failure among them delays the ballot."""
NOTICE_S = HICCUP_S + 2 * DETECTION_S
"""By then the members have agreed on what a cut means."""


def problems(played: Played) -> list[str]:
    checks = _lasting_result, _no_repeated_work, _cheap_cuts, _true_notes
    return [problem for check in checks for problem in check(played)]


def _lasting_result(played: Played) -> Iterator[str]:
    """A model that a member has offered is the one that it ends with."""
    for member, offered in played.announced.items():
        final = played.exports.get(member, offered)
        if not all(torch.equal(offered[name], final[name]) for name in offered):
            yield f"result: the finished model of {member} has changed"


def _peers_at(launch: Launch, time: float) -> list[str]:
    """The members with which it has last begun to train."""
    lists = [
        report.fields["peers"] for at, report in launch.reports if at <= time and report.kind in ("start", "members")
    ]
    return lists[-1] if lists else []


def _were_connected(played: Played, one: Launch, other: Launch, since: float, until: float) -> bool:
    schedule = played.schedule
    if max(one.began, other.began) + schedule.redial_s > since or min(one.ended, other.ended) < until:
        return False
    events = [*schedule.of(one.member, *AWAY, "ctrl-c"), *schedule.of(other.member, *AWAY, "ctrl-c")]
    apart = [event for event in events if event.kind != "cut" or {*event.members} == {one.member, other.member}]
    return not any(event.at < until and since < event.until for event in apart)


def _no_repeated_work(played: Played) -> Iterator[str]:
    """Nobody takes a step that a member outside its epoch has done, once they have had the time to meet."""
    schedule = played.schedule
    events = played.events_of("step")
    steps = [
        (
            launch,
            [
                (e.at, e.fields["step"])
                for e in events
                if e.peer == launch.member and launch.began < e.at <= launch.ended
            ],
        )
        for launch in played.launches
    ]
    for launch, own in steps:
        for other, others in steps:
            slowest = min(schedule.speeds[launch.member], schedule.speeds[other.member])
            meeting_s = DETECTION_S + MEETING_STEPS * schedule.step_s / slowest
            for at, step in own:
                is_done = any(done >= step and then < at - meeting_s for then, done in others)
                is_apart = other.member not in _peers_at(launch, at)
                if is_done and is_apart and _were_connected(played, launch, other, at - meeting_s, at):
                    yield f"work: {launch.member} repeats step {step} at {at:.0f} s, although it reaches {other.member}"
                    break


def _paths(played: Played, kind: str) -> list[Event]:
    return [event for event in played.schedule.events if event.kind == kind]


def _notes(played: Played) -> set[str]:
    return {fields["text"] for launch in played.launches for fields in launch.fields("note")}


def _names(note: str, path: Event) -> bool:
    one, other = path.members
    return note.startswith(
        (f"{one} cannot reach {other},", f"{other} cannot reach {one},", f"the path between {one} and {other} ")
    )


def _cheap_cuts(played: Played) -> Iterator[str]:
    """The anchor loses at most one end of a cut path, and a note names a path that stays cut."""
    schedule = played.schedule
    anchor = played.last_launch(schedule.anchor)
    for cut in _paths(played, "cut"):
        settled_at = cut.at + NOTICE_S + max(schedule.host_step_s, 2 * schedule.step_s)
        is_whole = {*cut.members} <= {*_peers_at(anchor, cut.at)}
        if not is_whole or settled_at > min(cut.until, anchor.ended):
            continue
        if {*cut.members}.isdisjoint(_peers_at(anchor, settled_at)):
            yield f"path: both {' and '.join(cut.members)} have left at {settled_at:.0f} s"
        if not any(_names(note, cut) for note in _notes(played)):
            yield f"path: no note names the cut between {' and '.join(cut.members)}"


def _true_notes(played: Played) -> Iterator[str]:
    """No other path is called slow."""
    for note in sorted(_notes(played)):
        if note.startswith("the path between") and not any(_names(note, path) for path in _paths(played, "slow path")):
            yield f"path: {note}"
