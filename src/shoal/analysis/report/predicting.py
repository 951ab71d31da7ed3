"""Predictions as people read them: a table of mixings, the best of them, and a chart of where which one wins."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence

from shoal.analysis.predict import Crossover, Forecast, Forecasts
from shoal.analysis.predict.advice import Suggestion, advice, advised, of_the_job
from shoal.analysis.predict.forecast import Objective, best_alone
from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.job import AUTO, Job
from shoal.utils import text, toml
from shoal.utils.units import show_bandwidth, show_seconds

WINS = 1.05
"""From this gain on a decentralised mixing is said to win: a difference that predictions can tell."""


HEADS = ("mixing", "step", "by", "computing", "traffic", "exposed", "hides", "sent", "$ a step", "formula")
DISPENSABLE = ("formula", "traffic", "computing", "by", "sent", "exposed")
"""Columns that a narrow terminal goes without, in this order."""


def forecast_lines(
    found: Forecasts,
    job: Job,
    objective: Objective,
    *,
    workers: int,
    everything: bool = False,
    columns: int | None = None,
) -> list[str]:
    """The table, the best first, what was left out and why, and the best.

    Args:
        workers: how many there are.
        everything: every topology and codec, instead of each mixing's best, and all names of what was left out.
        columns: of the terminal; None: lines may be as long as they are.
    """
    shown = sorted(found.all, key=lambda each: (each.cost(objective), each.step_s))
    rows: Sequence[tuple[str, ...]] = [HEADS, *map(_row, shown)]
    if not everything:
        shown = _first([each for each in shown if each not in found.lighter])
        rows = _with_lighter([HEADS, *map(_row, shown)], shown, found.lighter)
    lines = []
    if len(shown) < len(found.all):
        lines += ["", f"each on its best topology; --all shows all {len(found.all)}"]
    lines += _left_out(found, everything=everything)
    lines += ["", *_best(found, job, objective, workers)]
    scatter = job.simulate
    if scatter.jitter != "none":
        lines.append(f"with {scatter.jitter} jitter of {scatter.spread:.0%}; exposed time includes waiting for others")
    return fitted(rows, lines, columns, DISPENSABLE)


def fitted(
    rows: Sequence[tuple[str, ...]], lines: Sequence[str], columns: int | None, dispensable: Sequence[str]
) -> list[str]:
    """A table, heads first, and the `lines` below it in so many `columns`, if need be without some of its own."""
    if columns is None:
        return [*text.aligned(rows), *lines]
    fitting = _narrowed(rows, columns, dispensable)
    if missing := [head for head in rows[0] if head not in fitting[0]]:
        lines = [f"no room for: {', '.join(missing)}; a wider terminal shows them, and --json", *lines]
    return [*text.aligned(fitting), *_wrapped(lines, columns)]


def _with_lighter(
    rows: Sequence[tuple[str, ...]], shown: Sequence[Forecast], lighter: Sequence[Forecast]
) -> Sequence[tuple[str, ...]]:
    """`rows`, a head and one for each of `shown`, with what the mixing's step takes in the lighter codec."""
    if not lighter:
        return rows
    steps = {each.choice.mixing: text.clock(each.step_s) for each in lighter}
    column = [f"in {lighter[0].choice.codec}", *(steps.get(each.choice.mixing, "–") for each in shown)]
    return [(*row[:2], cell, *row[2:]) for row, cell in zip(rows, column, strict=True)]


def _first(shown: Sequence[Forecast]) -> list[Forecast]:
    """The first of each mixing and codec."""
    first: dict[tuple[str, str], Forecast] = {}
    for each in shown:
        first.setdefault((each.choice.mixing, each.choice.said_codec), each)
    return list(first.values())


def _left_out(found: Forecasts, *, everything: bool) -> list[str]:
    """A line per reason."""
    by_reason: dict[str, list[str]] = {}
    for name, why in sorted(found.refused.items()):
        by_reason.setdefault(why, []).append(name)
    few = len(found.refused) if everything else 2
    return [
        f"left out: {', '.join(names[:few])}{f' and {len(names) - few} more' if len(names) > few else ''}: {why}"
        for why, names in by_reason.items()
    ]


def _best(found: Forecasts, job: Job, objective: Objective, workers: int) -> list[str]:
    """What is best of those that lose nothing; and what is better, at the price of something."""
    least = found.best(objective, exact=found.any_exact)
    lines = [f"least {objective}: {_total(least, job)}"]
    if found.any_exact:
        lines[0] = f"least {objective} of those that exchange everything in every step: {_total(least, job)}"
        if near := found.near(objective):
            lines.append(f"with nearly the same loss after as many steps: {_total(near, job)}")
        other = found.best(objective, exact=False)
        if other not in (least, near):
            lines.append(f"less with {_total(other, job)}; what that does to the loss, a rehearsal tells")
    if found.alone and found.alone[objective][1].cost(objective) < least.cost(objective):
        lines += ["", *_one_machine(found, least, objective)]
    lines += _patience(least.step_s, job)
    if advised(job, least.choice.mixing):
        lines += ["", *advice_lines(advice(job, workers))]
    waits = least.exposed_s / least.step_s if least.step_s else 0.0
    if could := of_the_job(job, least.choice.mixing, waits):
        lines += ["", *_suggested("of the job itself, from what was measured here:", could)]
    return lines


def remarks(before: Job, job: Job, cluster: Cluster, plan: Plan) -> list[str]:
    """What its predicted time does not say of a data-parallel plan: that one machine alone would be faster, and what
    else to look at if `before`, the job as it was written, left the mixing open and gossips now."""
    if plan.pipelined:
        return []
    lines = [] if plan.prediction is None else _patience(plan.prediction.step_s, job)
    if plan.prediction is not None and (singles := best_alone(job, cluster, plan)):
        fastest, alone = singles["time"]
        if alone.step_s < plan.prediction.step_s:
            took = f"a step's whole batch takes {fastest} {text.clock(alone.step_s)}"
            lines += [f"one machine alone is faster: {took}; shoal plan --compare says what would help"]
    if before.mixing.name == AUTO and advised(before, job.mixing.name):
        lines += ["", *advice_lines(advice(before, len(plan.peers)))]
    return lines


def _patience(step_s: float, job: Job) -> list[str]:
    """That a run would give up before a step is over."""
    if step_s < job.run.wait_deadline:
        return []
    limit = text.clock(job.run.wait_deadline)
    return [f"a run would give up waiting after {limit}: write a longer run.wait_deadline than such a step"]


def advice_lines(suggestions: Sequence[Suggestion]) -> list[str]:
    """What to try who comes from all-reduce, each with its reason."""
    return _suggested("from all-reduce to gossip, if the job is tuned for the former:", suggestions)


def _one_machine(found: Forecasts, least: Forecast, objective: Objective) -> list[str]:
    """That one machine beats the least of those that exchange everything, and what would beat it."""
    device, alone = found.alone[objective]

    def said(each: Forecast) -> str:
        return text.clock(each.step_s) if objective == "time" else f"{each.dollars:.3g} $"

    lines = [
        f"one machine alone is {'faster' if objective == 'time' else 'cheaper'}: a step's whole batch takes"
        f" {device} {said(alone)}, and all {said(least)} with {least.choice}"
    ]
    others = found.better_than_alone(objective)
    local = [each for each in others if each.every > 1 and each.choice.codec in (None, "none")]
    coded = [each for each in others if each.every == 1 and each.choice.said_codec != "none"]
    lines += [f"  local steps would help: {said(each)} with {each.choice}" for each in local[:1]]
    lines += [f"  fewer bytes would help: {said(each)} with {each.choice}" for each in coded[:1]]
    if not others:
        lines.append("  nothing that was looked at beats it; a larger batch.size gives more to compute per byte")
    return lines


def _suggested(head: str, suggestions: Sequence[Suggestion]) -> list[str]:
    return [head, *(f"  {_said(each)}: {each.why}" for each in suggestions)]


def _said(suggestion: Suggestion) -> str:
    if suggestion.value is None:
        return f"keep {suggestion.key}"
    return f"{suggestion.key} = {toml.inline(suggestion.value)}"


def _total(each: Forecast, job: Job) -> str:
    price = "" if each.dollars is None else f", {each.dollars * job.run.steps:.4g} $"
    return f"{each.choice}, by {each.source}: {job.run.steps} steps in {text.clock(each.step_s * job.run.steps)}{price}"


def crossover_lines(chart: Crossover) -> list[str]:
    """The better all-reduce's step time over the best decentralised one's, bandwidth across and latency down."""
    bandwidths = list(dict.fromkeys(cell.bandwidth_bytes_per_s for cell in chart.cells))
    letters = {choice: chr(ord("a") + n) for n, choice in enumerate(dict.fromkeys(cell.best for cell in chart.cells))}
    rows = [(f"{chart.varied}", *(show_bandwidth(bandwidth) for bandwidth in bandwidths))]
    for latency in dict.fromkeys(cell.latency_s for cell in chart.cells):
        cells = [cell for cell in chart.cells if cell.latency_s == latency]
        marks = [
            f"{cell.gain:.2f}{letters[cell.best] if cell.gain >= WINS else ' '}{'' if cell.sharp else '~'}"
            for cell in cells
        ]
        rows.append((show_seconds(latency), *marks))
    named = [f"{letter} {choice}" for choice, letter in letters.items()]
    return [
        "the step of the better all-reduce, around a ring or direct, over the best decentralised one's, by formula",
        "",
        *text.aligned(rows),
        "",
        f"a letter: decentralised wins by {WINS - 1:.0%} or more, with {', '.join(named)}",
        "~ rough: a formula of the two is no number to go by; rehearse such a cluster",
    ]


def _row(each: Forecast) -> tuple[str, ...]:
    made = each.formula
    low_high = "–" if made is None else f"{text.clock(made.low_s)} – {text.clock(made.high_s)}"
    if made is not None and not made.sharp:
        low_high += ", rough"
    return (
        str(each.choice) + ("" if each.choice.agrees else " (never agrees)"),
        text.clock(each.step_s),
        each.source,
        text.clock(each.compute_s),
        "–" if made is None else text.clock(made.traffic_s),
        text.clock(each.exposed_s),
        "yes" if each.hidden else "no",
        text.size(each.sent_bytes),
        "–" if each.dollars is None else f"{each.dollars:.3g}",
        low_high,
    )


def _narrowed(rows: Sequence[tuple[str, ...]], columns: int, dispensable: Sequence[str]) -> Sequence[tuple[str, ...]]:
    """`rows`, heads first, without as many of the `dispensable` columns as it takes to fit."""
    for head in dispensable:
        if max(map(len, text.aligned(rows))) <= columns:
            break
        k = rows[0].index(head)
        rows = [row[:k] + row[k + 1 :] for row in rows]
    return rows


def _wrapped(lines: Sequence[str], columns: int) -> Iterator[str]:
    """Text of at most so many columns; what goes on is indented."""
    for line in lines:
        indent = line[: len(line) - len(line.lstrip())]
        yield from textwrap.wrap(line, columns, subsequent_indent=f"{indent}    ") or [""]
