"""``shoal plan``: who would do what, and how long a step would take, before anything runs."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.completion import complete_recipe
from shoal.cli.options import ClusterFile, JobFile, Overrides, Workers, all_overrides
from shoal.cli.waiting import Silence, Tell, settled, starting, waiting
from shoal.errors import UserError

if TYPE_CHECKING:
    from shoal.cluster import Cluster
    from shoal.core.plan import Plan
    from shoal.job import Job

EXAMPLES = """\
\b
Examples:
  shoal plan job.toml --cluster cluster.toml
  shoal plan job.toml --planner op-fence --planner even
  shoal plan job.toml --explain
  shoal plan job.toml --json --out plan.json
  shoal plan job.toml --compare      the same job under every mixing, or planner
"""


def add_to(app: typer.Typer) -> None:
    app.command(epilog=EXAMPLES, short_help="Say who would do what, and how long it would take.")(plan)


def plan(
    job: JobFile,
    cluster: ClusterFile = None,
    planner: Annotated[
        list[str] | None, typer.Option("--planner", help="Instead of the job's planner; repeat it to compare.")
    ] = None,
    overrides: Overrides = None,
    recipe: Annotated[
        str | None,
        typer.Option(
            "--recipe", help="Plan it as this published system (`shoal list recipes`).", autocompletion=complete_recipe
        ),
    ] = None,
    workers: Workers = None,
    rehearse: Annotated[
        bool, typer.Option("--rehearse/--estimate", help="Predict by virtual time, or by formulas alone.")
    ] = True,
    explain: Annotated[bool, typer.Option("--explain", help="List every number the prediction hangs on.")] = False,
    out: Annotated[Path | None, typer.Option("--out", help="Write the (fastest) plan here, as JSON.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object per plan.")] = False,
    compare: Annotated[
        bool, typer.Option("--compare", help="Time and price under each mixing, or each planner. See its --help.")
    ] = False,
    layers: Annotated[
        bool, typer.Option("--layers", help="The model's layers, and what crosses between them. See its --help.")
    ] = False,
    measure: Annotated[
        bool, typer.Option("--measure", help="Time each layer on this machine, for plans to go by. See its --help.")
    ] = False,
    learn: Annotated[
        bool, typer.Option("--learn", help="Keep what planners came to, for the next choice. See its --help.")
    ] = False,
) -> None:
    """Plan a job: which device computes which layers, the memory it takes, and the predicted time of a step.

    Nothing is trained. Times come from the cluster file, and from `shoal plan --measure` where it has measured.
    """
    from shoal.runtime.launch.forkserver import import_libraries, modules_for

    silence = Silence()
    with starting(silent=as_json, silence=silence):
        import_libraries(modules_for(job, overrides))
    from shoal.analysis.report.planning import bucket_line, constants, plan_json, plan_lines
    from shoal.analysis.report.predicting import remarks
    from shoal.runtime.launch.prepare import load
    from shoal.utils.files import write_whole

    settings = all_overrides(job, overrides, recipe=recipe)
    with waiting("planning", silent=as_json, silence=silence) as tell:
        asked = [[*settings, f"plan.name={name}"] for name in planner or ()] or [settings]
        found = [_make(*load(job, each, cluster, workers), rehearse=rehearse, tell=tell) for each in asked]
    for made in found:
        if as_json:
            typer.echo(json.dumps({"planner": made.planner, **plan_json(made.plan, made.cluster), "notes": made.notes}))
            continue
        lines = plan_lines(made.plan, made.cluster)
        if made.plan.prediction is None:
            lines.append(f"no estimate: there is no formula for {made.job.mixing.name}; leave out --estimate")
        if made.usual_s is not None:
            lines += [bucket_line(made.plan, made.usual_s)]
        lines += made.notes
        lines += remarks(made.before, made.job, made.cluster, made.plan)
        inputs = constants(made.plan, made.cluster) if explain else ()
        by = f": {made.plan.found_by}" if made.plan.found_by else ""
        typer.echo("\n".join([f"{made.planner}{by}\n", *lines, *inputs, ""]))
    best = min(found, key=lambda made: made.step_s)
    if len(found) > 1 and not as_json and best.plan.prediction is not None:
        for made in found:
            if made.plan.prediction is not None:
                ratio = made.step_s / best.step_s
                typer.echo(f"{made.planner:16} {made.step_s:10.4g} s a step   {ratio:5.2f} x the fastest")
    if out is not None:
        write_whole(out, best.plan.to_json() + "\n")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Made:
    """A plan, with the job as it was written (`before`) and as it was planned. `usual_s`: of a step with blocks of the
    usual size, where better ones were looked for."""

    before: Job
    job: Job
    cluster: Cluster
    plan: Plan
    usual_s: float | None = None
    notes: tuple[str, ...] = ()

    @property
    def planner(self) -> str:
        return self.job.plan.name

    @property
    def step_s(self) -> float:
        """Infinite where nothing was predicted."""
        return self.plan.prediction.step_s if self.plan.prediction else float("inf")


def _timed_here(made: _Made, tell: Tell) -> _Made | None:
    """`made` with a prediction by the measured speed of the model's blocks, if it has devices on this machine."""
    from shoal.analysis.predict.step import step_time
    from shoal.analysis.probe.retime import devices_to_time, retimed

    if not (devices := devices_to_time(made.job, made.cluster, made.plan)):
        return None
    tell(0, 0, "timing a block and the head")
    if (timed := retimed(made.job, made.plan, devices)) is None:
        return None
    prediction = step_time(made.job, made.cluster, timed, "rehearsal")
    note = f"computing time of {', '.join(device.name for device in devices)}: a block and the head were timed here"
    return replace(made, plan=replace(timed, prediction=prediction), notes=(*made.notes, note))


def _make(before: Job, cluster: Cluster, *, rehearse: bool, tell: Tell) -> _Made:
    from shoal.analysis.predict.buckets import USUAL, with_bucket
    from shoal.analysis.predict.planners import fitted, predicted
    from shoal.job import AUTO
    from shoal.runtime.launch.prepare import located

    def planned(job: Job) -> Plan:
        return located(job, lambda: predicted(job, cluster, rehearse=rehearse))

    job = settled(before, cluster, tell=tell)
    found = located(job, lambda: fitted(job, cluster, rehearse=rehearse, progress=partial(tell, 0, 0)))
    made = _Made(before=before, job=found.job, cluster=cluster, plan=found.plan, notes=found.notes)
    if rehearse and job.model.pretrained is not None and (timed := _timed_here(made, tell)) is not None:
        return timed
    if before.mixing.bucket != AUTO:
        return made
    with suppress(UserError):  # some mixings want more blocks than that
        usual = planned(with_bucket(found.job, USUAL)).prediction
        made = replace(made, usual_s=usual and usual.step_s)
    return made
