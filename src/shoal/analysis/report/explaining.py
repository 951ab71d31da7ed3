"""The output of ``shoal explain``: for a run, and for the ranks of a loop that PyTorch's profiler recorded."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from shoal.analysis.explain.causes import Worker
from shoal.analysis.explain.explanation import Answer, Explanation
from shoal.analysis.profiled.rank import Rank
from shoal.analysis.report.tables import LEAST, cause_table, layer_table
from shoal.utils import text
from shoal.utils.text import Table, clock, plural
from shoal.utils.units import show_share

SHOWN = 3
"""Pieces of advice, and waits per worker, that are listed."""

DOUBTFUL = 0.15
"""A replay that is off by more than this fraction gets a warning."""
NOTABLE = 0.1
"""Activities above this fraction of a step get a remark."""
REMARKS = {
    "talking": "exposed communication: send fewer bytes or synchronise less often, see docs/wrapper.md",
    "copying": "exposed copying: pin the data's memory, and copy with non_blocking=True",
    "data": "waiting for samples: give the DataLoader more workers",
}
REMEDIES = {
    "evaluation": "lower run.eval_batches, or raise run.eval_every",
    "samples": "lower run.sample",
    "checkpoints": "raise run.checkpoint_every or run.checkpoint_interval",
    "membership": "have members join at the start, and stay",
}


def explanation_lines(found: Explanation) -> list[str]:
    """The answers to what-if questions; without any, where the time went and what would help."""
    if found.answers:
        return [_answer(answer, found) for answer in found.answers] + ["", _accuracy(found)]
    lines = [*_heading(found), *_whole_run(found), ""]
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


def _whole_run(found: Explanation) -> list[str]:
    """The worker's whole session by activity, and how to shorten what is notable besides the steps."""
    account = found.account
    if account is None:
        return []
    rows = []
    for activity, seconds in account.seconds.items():
        share = seconds / account.total_s
        if share >= LEAST:
            remedy = REMEDIES.get(activity, "") if share > NOTABLE else ""
            rows.append((activity, clock(seconds), show_share(share), remedy))
    table = Table((f"whole run of {account.peer}", "time", "share", "to shorten it"), rows)
    return ["", *(table if any(row[-1] for row in rows) else table.without("to shorten it")).lines()]


def _answer(answer: Answer, found: Explanation) -> str:
    less = f"{show_share(abs(answer.gain))} {'less' if answer.gain >= 0 else 'more'}"
    return (
        f"{answer.change.what}: {clock(answer.step_s)} a step instead of {clock(found.step_s)}, {less} (by {answer.by})"
    )


def _accuracy(found: Explanation) -> str:
    assert found.replayed_s is not None
    off = abs(found.replayed_s / found.step_s - 1.0)
    text = f"found by replaying the run in simulation; the unchanged replay is {show_share(off)} off"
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


def rank_lines(ranks: Sequence[Rank]) -> list[str]:
    """A row per rank, remarks on bottlenecks, and the longest operators."""
    head = ("rank", "steps", "step", "computing", "communicating", "copying", "data", "unknown", "idle")
    table = text.Table(head, [_row(rank) for rank in ranks])
    slow = slowest(ranks)
    lines = [*(table if any(rank.unknown_s for rank in ranks) else table.without("unknown")).lines(), ""]
    lines += dict.fromkeys(note for rank in ranks for note in rank.notes)
    if len(ranks) > 1 and not all(rank.distributed for rank in ranks):
        lines.append("the traces show neither ranks nor communication, so they may be of separate runs")
    elif len(ranks) > 1 and _own(slow) > (1.0 + NOTABLE) * min(map(_own, ranks)):
        lines.append(f"{slow.name} is busy longest, {clock(_own(slow))} a step: the others wait for it")
    for kind, remark in REMARKS.items():
        share = max(rank.spent[kind] / rank.step_s for rank in ranks)
        if share > NOTABLE:
            lines.append(f"{share:.0%} of a step is {remark}")
    idle = max(rank.idle_s / rank.step_s for rank in ranks)
    if idle > NOTABLE:
        what = (
            "the GPU has nothing to do: the host launches too slowly, or waits"
            if slow.gpu
            else "no operator runs: Python, or waiting"
        )
        lines.append(f"{idle:.0%} of a step {what}")
    longest = [f"  {clock(seconds)}  {name[:80]}" for name, seconds in slow.longest]
    return [
        text.printable(line)
        for line in (*lines, *[""] * bool(lines[-1]), f"longest in a step of {slow.name}:", *longest)
    ]


def _row(rank: Rank) -> list[str]:
    steps = str(rank.steps or "all") + (f" in {rank.recordings} recordings" if rank.recordings > 1 else "")
    shares = [f"{seconds / rank.step_s:.0%}" for seconds in (*rank.spent.values(), rank.unknown_s, rank.idle_s)]
    return [rank.name, steps, clock(rank.step_s), *shares]


def slowest(ranks: Sequence[Rank]) -> Rank:
    """The rank for which the others wait."""
    return max(ranks, key=_own)


def ranks_json(ranks: Sequence[Rank]) -> dict[str, Any]:
    return {"ranks": [asdict(rank) for rank in ranks], "slowest": slowest(ranks).name}


def _own(rank: Rank) -> float:
    """The rank's busy time per step, without communication."""
    return rank.unknown_s + sum(seconds for kind, seconds in rank.spent.items() if kind != "talking")
