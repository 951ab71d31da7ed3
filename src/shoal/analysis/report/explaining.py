"""Why a run took as long as it did, as people read it."""

from __future__ import annotations

from collections.abc import Iterator

from shoal.analysis.explain import Answer, Cause, Explanation, Worker
from shoal.utils.text import aligned, clock
from shoal.utils.units import show_share

SHOWN = 3
"""Causes' rows and pieces of advice beyond these are many small ones."""

LEAST = 0.01
"""Of a step; what took less is not told."""

DOUBTFUL = 0.15
"""A replay that is off by more than this fraction gets a warning."""


def explanation_lines(found: Explanation) -> list[str]:
    """The answers to what was asked, then where the time went and what would help."""
    if found.answers:
        return [_answer(answer, found) for answer in found.answers] + ["", _how_sure(found)]
    kind = "simulated" if found.simulated else "measured"
    lines = [f"a step took {clock(found.step_s)} ({kind}; {len(found.steps)} steps, {len(found.workers)} workers)", ""]
    if not found.path:
        return [
            *lines,
            *aligned([*_workers(found)]),
            "",
            "with friends nobody's steps are run again to see what would help",
        ]
    total = sum(cause.seconds for cause in found.causes) or 1.0
    rows = [("of a step", "share", "was waited for")]
    rows += [
        (clock(cause.seconds), show_share(cause.seconds / total), cause_text(cause))
        for cause in found.causes
        if cause.seconds >= LEAST * total
    ]
    lines += [*aligned(rows), "", *aligned([*_workers(found)]), ""]
    if not found.advice:
        return [*lines, "nothing that was tried would help by 3 % or more"]
    lines.append("what would help most:")
    for n, advice in enumerate(found.advice[:SHOWN], start=1):
        lines.append(
            f"{n}. {advice.cause}: {advice.change.what}: {clock(advice.step_s)} a step, {show_share(advice.gain)} less"
        )
        if advice.change.lines:
            lines += [f"   in {advice.change.file}:", *(f"     {line}" for line in advice.change.lines.splitlines())]
    return [*lines, "", _how_sure(found)]


def _answer(answer: Answer, found: Explanation) -> str:
    less = f"{show_share(abs(answer.gain))} {'less' if answer.gain >= 0 else 'more'}"
    return (
        f"{answer.change.what}: {clock(answer.step_s)} a step instead of {clock(found.step_s)}, {less} (by {answer.by})"
    )


def _how_sure(found: Explanation) -> str:
    assert found.replayed_s is not None
    off = abs(found.replayed_s / found.step_s - 1.0)
    said = f"by running it again in virtual time; unchanged, that is {show_share(off)} off"
    if found.links_measured:
        said += (
            "\nthe links were not as the cluster file says, so the replay has the speeds that the run had. `shoal "
            "probe` measures links, and on one machine `shoal train --world lab` makes them as slow as they are written"
        )
    return said if off <= DOUBTFUL else f"{said}\ndo not go by these gains: the replay does not match the run"


def cause_text(cause: Cause) -> str:
    """What was waited for."""
    if cause.kind == "computing":
        return f"{cause.peer} computing"
    return f"{cause.peer} > {cause.target}" if cause.target else f"{cause.peer} doing nothing that is known"


def _workers(found: Explanation) -> Iterator[tuple[str, str, str]]:
    yield "worker", "computes", "waits, and does not compute"
    for worker in found.workers:
        data = f" ({clock(worker.fetching_s)} for data)" if worker.fetching_s >= LEAST * found.step_s else ""
        yield worker.peer, clock(worker.computing_s) + data, _waits(worker, LEAST * found.step_s)


def _waits(worker: Worker, least: float) -> str:
    waits = sorted(worker.waiting_s.items(), key=lambda wait: -wait[1])
    said = [f"{clock(seconds)} for {peer or 'a sum of all'}" for peer, seconds in waits if seconds >= least]
    return ", ".join([*said[:SHOWN], *(["…"] if len(said) > SHOWN else [])]) or "–"
