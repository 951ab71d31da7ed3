"""``shoal plan --compare``: predict step time and cost under other synchronisation methods or planners."""

from __future__ import annotations

import enum
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.completion import complete_toml
from shoal.cli.options import AsJson, ClusterFile, JobFile, Overrides, Recipe, Workers
from shoal.errors import UserError
from shoal.launcher.job_settings import all_overrides, settled
from shoal.utils.terminal import echo
from shoal.utils.text import to_json
from shoal.utils.waiting import waiting

if TYPE_CHECKING:
    from shoal.analysis.predict import forecast
    from shoal.cluster import Cluster
    from shoal.job import Job

EXAMPLES = """\
\b
Examples:
  shoal plan job.toml --compare
  shoal plan job.toml --compare --cluster cluster.toml --sweep --chart
  shoal plan job.toml --compare --objective dollars --set simulate.jitter=exponential
  shoal plan job.toml --compare --mixing gossip --mixing choco --codec int8 --all
  shoal plan job.toml --compare --workers 8 --json
  shoal plan job.toml --compare --planner auto      compare planners instead
"""


class Objective(enum.StrEnum):
    """The quantity to minimise."""

    time = "time"
    dollars = "dollars"


def _names() -> list[str]:
    from shoal.utils import registry

    return registry.names("mixing")


def _check_names(
    mixings: Sequence[str], topologies: Sequence[str], codecs: Sequence[str], planners: Sequence[str]
) -> None:
    """Raise `UserError` for an unknown strategy, naming the flag that gave it."""
    from shoal import compress
    from shoal.utils import registry

    for flag, kind, names in (
        ("--mixing", "mixing", mixings),
        ("--topology", "topology", topologies),
        ("--planner", "planners", planners),
    ):
        for name in names:
            try:
                registry.strategy(kind, name)
            except UserError as error:
                raise UserError(error.problem, key=flag, value=name, hint=error.hint) from error
    for name in codecs:
        try:
            compress.parse(name)
        except ValueError as error:
            raise UserError(str(error), key="--codec", hint="see `shoal list compress`") from error


@app.command(hidden=True, epilog=EXAMPLES)
def predict(
    job: JobFile,
    cluster: Annotated[
        Path | None,
        typer.Argument(metavar="CLUSTER", help="Same as --cluster.", autocompletion=complete_toml),
    ] = None,
    cluster_file: ClusterFile = None,
    objective: Annotated[
        Objective | None, typer.Option("--objective", help="What to minimise (default: the job's plan.objective).")
    ] = None,
    rehearse: Annotated[
        bool, typer.Option("--rehearse/--estimate", help="Predict by simulation, or faster by formulas alone.")
    ] = True,
    sweep: Annotated[
        bool, typer.Option("--sweep", help="Also predict the other algorithms, on all topologies. Can take minutes.")
    ] = False,
    chart: Annotated[
        bool, typer.Option("--chart", help="Chart the bandwidths and latencies at which decentralised algorithms win.")
    ] = False,
    mixings: Annotated[
        list[str] | None,
        typer.Option("--mixing", metavar="NAME", help="Sweep only this algorithm; repeatable.", autocompletion=_names),
    ] = None,
    topologies: Annotated[
        list[str] | None,
        typer.Option("--topology", metavar="NAME", help="Sweep only this topology; repeatable."),
    ] = None,
    codecs: Annotated[
        list[str] | None,
        typer.Option("--codec", metavar="NAME", help="Sweep with this codec; repeatable (default: none, and int8)."),
    ] = None,
    rows: Annotated[
        int | None,
        typer.Option("--rows", min=1, help="Sweep only so many algorithms, those that exchange everything first."),
    ] = None,
    everything: Annotated[
        bool, typer.Option("--all", help="Sweep, and show every topology and all excluded choices.")
    ] = False,
    planners: Annotated[
        list[str] | None,
        typer.Option("--planner", metavar="NAME", help="Compare planners instead; repeatable, and auto means all."),
    ] = None,
    overrides: Overrides = None,
    recipe: Recipe = None,
    workers: Workers = None,
    as_json: AsJson = False,
) -> None:
    """Predict what each mixing.policy chooses for a data-parallel job, and its time and cost to equal loss.

    --sweep adds the step times of the other algorithms; Ctrl-C ends it and shows the results so far. With --planner, or
    for a job whose planner splits the model, planners are compared instead.

    Nothing is trained. Each row says whether its step time is simulated or estimated by formula.
    """
    from shoal.analysis.predict.choices import LIGHTER, Choice, Wanted
    from shoal.analysis.predict.crossover import crossover
    from shoal.analysis.predict.dollars import dollars_of, no_prices
    from shoal.analysis.predict.forecast import Forecasts, forecasts_of
    from shoal.analysis.predict.shortlist import shortlist
    from shoal.analysis.report.predicting import crossover_lines, forecast_lines
    from shoal.analysis.report.shortlist import SWEEP, shortlist_lines
    from shoal.planners import planning
    from shoal.preparation.checked_plans import located
    from shoal.preparation.prepare import load

    _check_names(mixings or (), topologies or (), codecs or (), planners or ())
    wanted = Wanted(
        mixings=mixings or (),
        topologies=topologies or (),
        codecs=codecs or (),
        lighter=None if codecs else LIGHTER,
        rows=rows,
    )
    asked, there = load(job, all_overrides(job, overrides, recipe=recipe), cluster_file or cluster, workers)
    least = objective.value if objective else asked.plan.objective
    is_narrowed = bool(mixings or topologies or codecs)
    sweeps = sweep or is_narrowed or everything or rows is not None
    if planners or asked.plan.name != "data-parallel":
        if sweeps or chart:
            hint = "leave out the options for algorithms; or leave out --planner and --set plan.name=data-parallel"
            raise asked.error("plan.name", "algorithms are compared only for data-parallel jobs", hint=hint)
        _by_planner(asked, there, planners or (), least, rehearse=rehearse, as_json=as_json)
        return
    with waiting("predicting", silent=as_json) as tell:
        base = Choice(mixing="all-reduce").job(asked)  # the plan does not depend on the algorithm
        plan = located(asked, lambda: planning.plan(base, there))
        if least == "dollars" and dollars_of(there, plan, 0.0, {}) is None:
            raise no_prices()
        table = crossover(asked, there, plan, progress=tell) if chart else None
        short = None if is_narrowed else shortlist(asked, there, plan, rehearse=rehearse, progress=tell)
    if short is not None and not as_json:
        echo("\n".join([*shortlist_lines(short, asked, least, columns=_columns()), "" if sweeps else SWEEP]))
    if short is None or sweeps:
        with waiting("predicting", silent=as_json) as tell:
            found = forecasts_of(asked, there, plan, rehearse=rehearse, wanted=wanted, progress=tell)
    else:
        found = Forecasts(all=[entry.forecast for entry in short.entries], refused=short.refused, alone=short.alone)
    if as_json:
        alone = found.alone.get(least)
        told = {
            "objective": least,
            "shortlist": short and [entry.to_json() for entry in short.entries],
            "best": found.recommended(least).to_json(),
            "forecasts": [each.to_json() for each in found.all],
            "one_machine": alone and {"device": alone[0], **alone[1].to_json()},
            "left_out": dict(found.refused),
            "chart": table and table.to_json(),
        }
        echo(to_json(told))
        raise typer.Exit(130 if found.left else 0)
    if sweeps:
        lines = forecast_lines(found, asked, least, workers=len(plan.peers), everything=everything, columns=_columns())
        echo("\n".join(lines))
    if table is not None:
        echo("\n".join(["", *crossover_lines(table)]))
    _end(found.left)


def _by_planner(
    job: Job, cluster: Cluster, names: Sequence[str], least: forecast.Objective, *, rehearse: bool, as_json: bool
) -> None:
    from shoal.analysis.predict.planners import candidates
    from shoal.analysis.report.planners import candidate_lines

    with waiting("planning", silent=as_json) as tell:
        job = settled(job, cluster, tell=tell)
        found = candidates(job, cluster, names, rehearse=rehearse, progress=tell)
    if as_json:
        ranked = [each.to_json() for each in found.ranked(least)]
        refused = {name: error.problem for name, error in found.refused.items()}
        told = {"objective": least, "best": ranked[0], "planners": ranked, "left_out": refused, "not_asked": found.slow}
        echo(to_json(told))
    else:
        echo("\n".join(candidate_lines(found, job, least, columns=_columns())))
    _end(found.left)


def _columns() -> int | None:
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def _end(left: int) -> None:
    if left:
        echo(f"stopped with {left} more to evaluate", err=True)
        raise typer.Exit(130)
