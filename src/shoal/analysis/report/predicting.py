"""The text output of predictions: a table of synchronisation algorithms, the best one, and a crossover chart."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence

from shoal.analysis.predict.advice import Suggestion, advice, advised, of_the_job
from shoal.analysis.predict.crossover import Crossover
from shoal.analysis.predict.forecast import Forecast, Forecasts, Objective, best_alone
from shoal.analysis.predict.step import formula_of
from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.job import Job
from shoal.planners.planning import loses_time
from shoal.utils import text, toml
from shoal.utils.units import show_bandwidth, show_latency

WINS = 1.05
"""A decentralised algorithm wins from this speed-up on; predictions cannot resolve less."""
ALTERNATIVES = 'try plan.name = "auto", also with mixing.policy = "fastest", or shoal plan --compare'
MOST_COMPARED = 256
"""With more devices, the formulas would delay the start of a run."""


HEADS = ("mixing", "step", "source", "computing", "traffic", "exposed", "hides", "sent", "$ a step", "formula")
DISPENSABLE = ("formula", "traffic", "computing", "source", "sent", "exposed")
"""Columns that are dropped in a narrow terminal, in this order."""


def forecast_lines(
    found: Forecasts,
    job: Job,
    objective: Objective,
    *,
    workers: int,
    everything: bool = False,
    columns: int | None = None,
) -> list[str]:
    """The table of algorithms, best first, the omitted ones with reasons, and a recommendation.

    Args:
        everything: list every topology and codec instead of each algorithm's best, and name all omitted algorithms.
        columns: the terminal's width; None for no limit.
    """
    shown = sorted(found.all, key=lambda each: (each.cost(objective), each.step_s))
    if not everything:
        shown = _first([each for each in shown if each not in found.lighter])
    table = _table(shown, () if everything else found.lighter)
    lines = []
    if len(shown) < len(found.all):
        lines += ["", f"each on its best topology; --all shows all {len(found.all)}"]
    lines += _left_out(found, everything=everything)
    lines += ["", *_best(found, job, objective, workers)]
    return fitted(table, lines, columns, DISPENSABLE)


def fitted(table: text.Table, lines: Sequence[str], columns: int | None, dispensable: Sequence[str]) -> list[str]:
    """`table` and the `lines` below it within a width of `columns`, dropping `dispensable` columns as needed."""
    if columns is None:
        return [*table.lines(), *lines]
    narrow = table
    for head in dispensable:
        if max(map(len, narrow.lines())) > columns:
            narrow = narrow.without(head)
    if missing := [head for head in table.head if head not in narrow.head]:
        lines = [f"no room for: {', '.join(missing)}; a wider terminal shows them, and --json", *lines]
    return [*narrow.lines(), *_wrapped(lines, columns)]


def _table(shown: Sequence[Forecast], lighter: Sequence[Forecast]) -> text.Table:
    """A row for each of `shown`, and a column for each algorithm's step time with the codec of `lighter`."""
    rows = [HEADS, *map(_row, shown)]
    if lighter:
        steps = {each.choice.mixing: text.clock(each.step_s) for each in lighter}
        column = [f"in {lighter[0].choice.codec}", *(steps.get(each.choice.mixing, "–") for each in shown)]
        rows = [(*row[:2], cell, *row[2:]) for row, cell in zip(rows, column, strict=True)]
    return text.Table(rows[0], rows[1:])


def _first(shown: Sequence[Forecast]) -> list[Forecast]:
    """The first forecast of each algorithm and codec."""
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
    """The best exact algorithm, and faster approximate ones."""
    least = found.recommended(objective)
    lines = []
    if found.any_exact:
        lines.append(f"least {objective} with exact gradients: {_total(found.best(objective), job)}")
    if not least.choice.exact:
        among = " of those that exchange everything in every step" if least.choice.is_every_step else ""
        lines.append(f"least {objective}{among}: {_total(least, job)}")
    if near := found.near(objective):
        lines.append(f"with nearly the same loss after as many steps: {_total(near, job)}")
    if (other := found.best(objective, exact=False)) not in (least, near):
        lines.append(f"less with {_total(other, job)}; shoal simulate shows the effect on the loss")
    if found.alone and found.alone[objective][1].cost(objective) < least.cost(objective):
        lines += ["", *_one_machine(found, least, objective)]
    lines += conditions(least.step_s, job)
    if advised(job, least.choice.mixing):
        lines += ["", *advice_lines(advice(job, workers))]
    waits = least.exposed_s / least.step_s if least.step_s else 0.0
    if could := of_the_job(job, least.choice.mixing, waits):
        lines += ["", *_suggested("of the job itself, from what was measured here:", could)]
    return lines


def remarks(job: Job, cluster: Cluster, plan: Plan) -> list[str]:
    """Remarks on a data-parallel plan: whether one machine alone would be faster."""
    if plan.pipelined:
        return []
    lines = [] if plan.prediction is None else _patience(plan.prediction.step_s, job)
    if plan.prediction is not None and (singles := best_alone(job, cluster, plan)):
        fastest, alone = singles["time"]
        if alone.step_s < plan.prediction.step_s:
            took = f"a step's whole batch takes {fastest} {text.clock(alone.step_s)}"
            lines += [f"one machine alone is faster: {took}; {ALTERNATIVES}"]
    return lines


def slow_plan_warning(job: Job, cluster: Cluster, plan: Plan) -> str | None:
    """For a data-parallel run that is about to begin, if by the formulas one machine would finish it clearly sooner."""
    if job.data.private or len(plan.peers) > MOST_COMPARED or (formula := formula_of(job, cluster, plan)) is None:
        return None
    if not (singles := best_alone(job, cluster, plan)):
        return None
    fastest, alone = singles["time"]
    if not loses_time(formula.step_s, alone.step_s, job.run.steps):
        return None
    return (
        f"one machine alone is faster: a step takes about {text.clock(formula.step_s)} with this plan, and"
        f" {text.clock(alone.step_s)} on {fastest} alone; {ALTERNATIVES}"
    )


def conditions(step_s: float, job: Job) -> list[str]:
    """The jitter that predictions assume, and a warning if a run would not wait for a step of `step_s`."""
    simulate = job.simulate
    jitter = f"with {simulate.jitter} jitter of {simulate.spread:.0%}; exposed time includes waiting for others"
    return [*_patience(step_s, job), *([] if simulate.jitter == "none" else [jitter])]


def _patience(step_s: float, job: Job) -> list[str]:
    """A warning if a step takes longer than the run's deadline for waiting."""
    if step_s < job.run.wait_deadline:
        return []
    limit = text.clock(job.run.wait_deadline)
    return [f"a run would give up waiting after {limit}: set run.wait_deadline above the step time"]


def advice_lines(suggestions: Sequence[Suggestion]) -> list[str]:
    """Settings to try when switching from all-reduce to gossip, each with its reason."""
    return _suggested("from all-reduce to gossip, if the job is tuned for the former:", suggestions)


def _one_machine(found: Forecasts, least: Forecast, objective: Objective) -> list[str]:
    """Says that one machine beats the algorithm of `least`, and what would beat that machine."""
    device, alone = found.alone[objective]

    def cost(each: Forecast) -> str:
        return text.clock(each.step_s) if objective == "time" else f"{each.dollars:.3g} $"

    lines = [
        f"one machine alone is {'faster' if objective == 'time' else 'cheaper'}: a step's whole batch takes"
        f" {device} {cost(alone)}, and all {cost(least)} with {least.choice}"
    ]
    others = found.better_than_alone(objective)
    local = [each for each in others if each.every > 1 and each.choice.codec in (None, "none")]
    compressed = [each for each in others if each.every == 1 and each.choice.said_codec != "none"]
    lines += [f"  local steps would help: {cost(each)} with {each.choice}" for each in local[:1]]
    lines += [f"  fewer bytes would help: {cost(each)} with {each.choice}" for each in compressed[:1]]
    if not others:
        lines.append("  no algorithm that was compared beats it; a larger batch.size gives more to compute per byte")
    return lines


def _suggested(head: str, suggestions: Sequence[Suggestion]) -> list[str]:
    return [head, *(f"  {_setting(each)}: {each.why}" for each in suggestions)]


def _setting(suggestion: Suggestion) -> str:
    if suggestion.value is None:
        return f"keep {suggestion.key}"
    return f"{suggestion.key} = {toml.inline(suggestion.value)}"


def _total(each: Forecast, job: Job) -> str:
    price = "" if each.dollars is None else f", {each.dollars * job.run.steps:.4g} $"
    took = f"{text.plural(job.run.steps, 'step')} in {text.clock(each.step_s * job.run.steps)}"
    return f"{each.choice}, {each.prediction.source_label}: {took}{price}"


def crossover_lines(chart: Crossover) -> list[str]:
    """The speed-up of the best decentralised algorithm over all-reduce, by bandwidth (columns) and latency (rows)."""
    bandwidths = list(dict.fromkeys(cell.bandwidth_bytes_per_s for cell in chart.cells))
    letters = {choice: chr(ord("a") + n) for n, choice in enumerate(dict.fromkeys(cell.best for cell in chart.cells))}
    head, rows = (f"{chart.varied}", *map(show_bandwidth, bandwidths)), []
    for latency in dict.fromkeys(cell.latency_s for cell in chart.cells):
        cells = [cell for cell in chart.cells if cell.latency_s == latency]
        marks = [
            f"{cell.gain:.2f}{letters[cell.best] if cell.gain >= WINS else ' '}{'' if cell.sharp else '~'}"
            for cell in cells
        ]
        rows.append((show_latency(latency), *marks))
    named = [f"{letter} {choice}" for choice, letter in letters.items()]
    return [
        "step time of all-reduce (the faster of ring and direct) ÷ that of the best decentralised one, by formula",
        "",
        *text.Table(head, rows).lines(),
        "",
        f"a letter: decentralised wins by {WINS - 1:.0%} or more, with {', '.join(named)}",
        "~ rough: one of the two formulas is unreliable here; simulate such a cluster",
    ]


def _row(each: Forecast) -> tuple[str, ...]:
    made = each.formula
    low_high = "–" if made is None else f"{text.clock(made.low_s)} – {text.clock(made.high_s)}"
    if made is not None and not made.sharp:
        low_high += ", rough"
    return (
        str(each.choice) + ("" if each.choice.agrees else " (never agrees)"),
        text.clock(each.step_s),
        each.prediction.source_label,
        text.clock(each.compute_s),
        "–" if made is None else text.clock(made.traffic_s),
        text.clock(each.exposed_s),
        "yes" if each.hidden else "no",
        text.size(each.sent_bytes),
        "–" if each.dollars is None else f"{each.dollars:.3g}",
        low_high,
    )


def _wrapped(lines: Sequence[str], columns: int) -> Iterator[str]:
    """`lines` wrapped at `columns`, with continuation lines indented."""
    for line in lines:
        indent = line[: len(line) - len(line.lstrip())]
        yield from textwrap.wrap(line, columns, subsequent_indent=f"{indent}    ") or [""]
