"""The invariant that no work is dropped without a word. Each check yields a line for everything that is."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from elastic import materials
from elastic.playing import Launch, Played
from elastic.schedules import DETECTION_S, TIMING
from shoal.elastic.layout import is_pooled
from shoal.elastic.replicas.lost_steps import DISCARDED, GOES_BACK
from shoal.runtime.loop.divergence import FAILED_ALONE


def problems(played: Played) -> Iterator[str]:
    """A pool has no lineages, and rolls back after every failure."""
    if not is_pooled(materials.job_of(played.schedule)):
        for launch in played.launches:
            yield from _announced_setbacks(played, launch)
            yield from _announced_discards(played, launch)


def _says(launch: Launch, text: str, since: float, until: float) -> bool:
    notes = ((at, report.fields["text"]) for at, report in launch.reports if report.kind == "note")
    return any(since <= at <= until and text in note for at, note in notes)


def _announced_setbacks(played: Played, launch: Launch) -> Iterator[str]:
    """A member that has shown a step, in any of its processes, takes an earlier one only after a note. A return to a
    checkpoint takes the steps before it back. In a timing simulation, no folder outlasts a process."""
    member = launch.member
    launches = [launch] if played.schedule.layout == TIMING else played.launches
    shown = [
        (report.fields["step"], at)
        for each in launches
        for at, report in each.reports
        if each.member == member and report.kind == "step"
    ]
    returns = [event.at for event in played.events_of("returned")]
    for event in played.events_of("step"):
        if event.peer != member or not launch.began < event.at <= launch.ended:
            continue
        returned_at = max((at for at in returns if at <= event.at), default=-1.0)
        later = [(step, at) for step, at in shown if returned_at < at < event.at and step > event.fields["step"] + 1]
        if later and not _says(launch, GOES_BACK, min(at for _, at in later), event.at):
            yield f"work: {member} has shown step {max(later)[0]}, and silently takes step {event.fields['step']}"
            return


def _has_just_woken(played: Played, member: str, at: float) -> bool:
    """If so, it may complete a meeting with reports from before its sleep."""
    return any(sleep.until <= at <= sleep.until + DETECTION_S for sleep in played.schedule.of(member, "sleep"))


def _announced_discards(played: Played, launch: Launch) -> Iterator[str]:
    """If a member reports a model that no longer descends from steps which it has reported, both sides have said so."""
    member = launch.member
    states = [
        (event.at, event.fields["reports"][member]["held"])
        for event in played.events_of("roles")
        if member in event.fields["reports"] and launch.began <= event.at <= launch.ended
        if event.peer == member or not _has_just_woken(played, event.peer, event.at)
    ]
    meetings = [(at, held.get("refused") or held) for at, held in states]
    for (_, before), (at, after) in pairwise(meetings):
        has_trained = "drawn" in before and before.get("done", 0) > before["drawn"]["since"]
        has_returned = any(event.at <= at for event in played.events_of("returned"))
        if not has_trained or has_returned or before["line"] in after.get("lines", ()):
            continue
        since = min(then for then, held in meetings if held.get("line") == before["line"])
        if _says(launch, FAILED_ALONE, since, at):
            continue
        speakers = {each.member for each in played.launches if _says(each, DISCARDED, since, at)}
        if member not in speakers or len(speakers) < 2:
            yield f"work: {member} loses its steps up to {before['done']}, and only {sorted(speakers)} say so"
