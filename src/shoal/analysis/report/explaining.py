"""The text output of ``shoal explain``."""

from __future__ import annotations

from shoal.analysis.explain import Answer, Explanation, Worker
from shoal.analysis.report.tables import LEAST, cause_table, layer_table
from shoal.utils.text import Table, clock, plural
from shoal.utils.units import show_share

SHOWN = 3
"""Pieces of advice, and waits per worker, that are listed."""

DOUBTFUL = 0.15
"""A replay that is off by more than this fraction gets a warning."""


def explanation_lines(found: Explanation) -> list[str]:
    """The answers to what-if questions; without any, where the time went and what would help."""
    if found.answers:
        return [_answer(answer, found) for answer in found.answers] + ["", _accuracy(found)]
    lines = [*_heading(found), ""]
    if not found.path:
        return [*lines, *_workers(found).lines(), "", f"no critical path, replay or advice: {found.missing}"]
    lines += [*cause_table(found.causes).lines(), "", *_workers(found).lines(), ""]
    if not found.advice:
        return [*lines, "none of the changes that were tried would save 3 % or more"]
    lines.append("what would help most:")
    for n, advice in enumerate(found.advice[:SHOWN], start=1):
        gain = f"{clock(advice.step_s)} a step, {show_share(advice.gain)} less"
        lines.append(f"{n}. {advice.cause}: {advice.change.what}: {gain}")
        if advice.change.lines:
            lines += [f"   in {advice.change.file}:", *(f"     {line}" for line in advice.change.lines.splitlines())]
    return [*lines, "", _accuracy(found)]


def _heading(found: Explanation) -> list[str]:
    epoch, kind = found.epoch, "simulated" if found.simulated else "measured"
    steps = plural(len(found.steps), "step") if found.steps else "reported by the other members"
    workers = plural(len(epoch.members if epoch else found.workers), "worker")
    lines = [f"a step took {clock(found.step_s)} ({kind}; {steps}, {workers})"]
    if epoch is not None:
        lines.append(f"in the membership epoch that began at step {epoch.steps.start}")
        lines += ["", *layer_table(epoch).lines()] if epoch.layers else []
    return lines


def _answer(answer: Answer, found: Explanation) -> str:
    less = f"{show_share(abs(answer.gain))} {'less' if answer.gain >= 0 else 'more'}"
    return (
        f"{answer.change.what}: {clock(answer.step_s)} a step instead of {clock(found.step_s)}, {less} (by {answer.by})"
    )


def _accuracy(found: Explanation) -> str:
    assert found.replayed_s is not None
    off = abs(found.replayed_s / found.step_s - 1.0)
    text = f"found by replaying the run in virtual time; the unchanged replay is {show_share(off)} off"
    if found.links_measured and found.epoch is not None:
        text += "\nthe replay has the link speeds that the run's messages showed"
    elif found.links_measured:
        text += (
            "\nthe links were not as the cluster file says, so the replay has the speeds that the run had. `shoal "
            "probe` measures links, and on one machine `shoal train --world lab` emulates those of the cluster file"
        )
    return text if off <= DOUBTFUL else f"{text}\ndo not go by these gains: the replay does not match the run"


def _workers(found: Explanation) -> Table:
    least, rows = LEAST * found.step_s, []
    for worker in found.workers:
        earlier = " (earlier epoch)" if found.epoch and worker.peer not in found.epoch.members else ""
        data = f" ({clock(worker.fetching_s)} for data)" if worker.fetching_s >= least else ""
        rows.append((worker.peer + earlier, clock(worker.computing_s) + data, _waits(worker, least)))
    return Table(("worker", "computing", "waiting, while not computing"), rows)


def _waits(worker: Worker, least: float) -> str:
    waits = sorted(worker.waiting_s.items(), key=lambda wait: -wait[1])
    texts = [f"{clock(seconds)} for {peer or 'collectives'}" for peer, seconds in waits if seconds >= least]
    return ", ".join([*texts[:SHOWN], *(["…"] if len(texts) > SHOWN else [])]) or "–"
