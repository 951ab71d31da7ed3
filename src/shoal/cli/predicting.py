"""``shoal plan --compare``: predict step time and cost under each synchronisation algorithm or planner."""

from __future__ import annotations

import enum
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.completion import complete_toml
from shoal.cli.options import AsJson, ClusterFile, JobFile, Overrides, Recipe, Workers
from shoal.errors import UserError
from shoal.launcher.job_settings import all_overrides, settled
from shoal.utils.terminal import echo
from shoal.utils.waiting import waiting

if TYPE_CHECKING:
    from shoal.analysis.predict import forecast
    from shoal.cluster import Cluster
    from shoal.job import Job

EXAMPLES = """\
\b
Examples:
  shoal plan job.toml --compare
  shoal plan job.toml --compare --cluster cluster.toml --chart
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

    for flag, seam, names in (
        ("--mixing", "mixing", mixings),
        ("--topology", "topology", topologies),
        ("--planner", "planners", planners),
    ):
        for name in names:
            try:
                registry.strategy(seam, name)
            except UserError as error:
                raise UserError(error.problem, key=flag, value=name, hint=error.hint) from error
    for name in codecs:
        try:
            compress.parse(name)
        except ValueError as error:
            raise UserError(str(error), key="--codec", hint="see `shoal list compress`") from error


def add_to(app: typer.Typer) -> None:
    app.command(hidden=True, epilog=EXAMPLES)(predict)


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
    chart: Annotated[
        bool, typer.Option("--chart", help="Chart the bandwidths and latencies at which decentralised algorithms win.")
    ] = False,
    mixings: Annotated[
        list[str] | None,
        typer.Option(
            "--mixing", metavar="NAME", help="Algorithm to include; repeatable (default: all).", autocompletion=_names
        ),
    ] = None,
    topologies: Annotated[
        list[str] | None,
        typer.Option("--topology", metavar="NAME", help="Topology to include; repeatable (default: all)."),
    ] = None,
    codecs: Annotated[
        list[str] | None,
        typer.Option("--codec", metavar="NAME", help="Codec to include; repeatable (default: none, and once int8)."),
    ] = None,
    rows: Annotated[
        int | None,
        typer.Option(
            "--rows", min=1, help="Number of algorithms, those that exchange everything first (default: all)."
        ),
    ] = None,
    everything: Annotated[
        bool, typer.Option("--all", help="Show every topology, not just the fastest, and all excluded choices.")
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
    """Predict a data-parallel job's step time, traffic, cost and overlap under every algorithm and topology.

    With --planner, or for a job whose planner splits the model, planners are compared instead.

    Nothing is trained. Each row says whether its step time is simulated or estimated by formula. Ctrl-C ends the search
    and shows the results so far.
    """
    from shoal.analysis.predict import LIGHTER, Wanted, crossover, forecasts_of
    from shoal.analysis.predict.choices import Choice
    from shoal.analysis.report.predicting import crossover_lines, forecast_lines
    from shoal.planners import planning
    from shoal.runtime.preparation.prepare import load, located
    from shoal.utils.text import to_json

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
    if planners or asked.plan.name != "data-parallel":
        if mixings or topologies or codecs or chart or rows or everything:
            hint = "leave out the options for algorithms; or leave out --planner and --set plan.name=data-parallel"
            raise asked.error("plan.name", "algorithms are compared only for data-parallel jobs", hint=hint)
        _by_planner(asked, there, planners or (), least, rehearse=rehearse, as_json=as_json)
        return
    with waiting("predicting", silent=as_json) as tell:
        base = Choice(mixing="all-reduce").job(asked)  # the plan does not depend on the algorithm
        plan = located(asked, lambda: planning.plan(base, there))
        found = forecasts_of(asked, there, plan, rehearse=rehearse, wanted=wanted, progress=tell)
        table = crossover(asked, there, plan, progress=tell) if chart and not found.left else None
    if as_json:
        alone = found.alone.get(least)
        told = {
            "objective": least,
            "best": found.best(least, exact=found.any_exact).to_json(),
            "forecasts": [each.to_json() for each in found.all],
            "one_machine": alone and {"device": alone[0], **alone[1].to_json()},
            "left_out": dict(found.refused),
            "chart": table and table.to_json(),
        }
        echo(to_json(told))
        raise typer.Exit(130 if found.left else 0)
    lines = forecast_lines(found, asked, least, workers=len(plan.peers), everything=everything, columns=_columns())
    echo("\n".join([*lines, *(["", *crossover_lines(table)] if table else [])]))
    _end(found.left)


def _by_planner(
    job: Job, cluster: Cluster, names: Sequence[str], least: forecast.Objective, *, rehearse: bool, as_json: bool
) -> None:
    from shoal.analysis.predict.planners import candidates
    from shoal.analysis.report.planners import candidate_lines
    from shoal.utils.text import to_json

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
