"""``shoal plan``: assign layers to devices and predict the step time, without training."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.options import ClusterFile, JobFile, Overrides, Recipe, Workers
from shoal.errors import UserError
from shoal.launcher.job_settings import all_overrides, settled
from shoal.utils.files import check_output, write_whole
from shoal.utils.progress import Tell
from shoal.utils.terminal import echo
from shoal.utils.waiting import Silence, starting, waiting

if TYPE_CHECKING:
    from shoal.cluster import Cluster
    from shoal.core.plan import Plan
    from shoal.job import Job
    from shoal.planners.joint import Comparison

EXAMPLES = """\
\b
Examples:
  shoal plan job.toml --cluster cluster.toml
  shoal plan job.toml --planner op-fence --planner even
  shoal plan job.toml --explain
  shoal plan job.toml --json --out plan.json
  shoal plan job.toml --compare      compare synchronisation algorithms or planners
"""


@app.command(epilog=EXAMPLES, short_help="Assign layers to devices, and predict memory and step time.")
def plan(
    job: JobFile,
    cluster: ClusterFile = None,
    planner: Annotated[
        list[str] | None, typer.Option("--planner", help="Use this planner instead of the job's; repeat to compare.")
    ] = None,
    overrides: Overrides = None,
    recipe: Recipe = None,
    workers: Workers = None,
    rehearse: Annotated[
        bool, typer.Option("--rehearse/--estimate", help="Predict by simulation, or faster by formulas alone.")
    ] = True,
    explain: Annotated[bool, typer.Option("--explain", help="List every input of the prediction.")] = False,
    out: Annotated[Path | None, typer.Option("--out", help="Write the fastest plan to this JSON file.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per plan.")] = False,
    compare: Annotated[
        bool, typer.Option("--compare", help="Compare algorithms or planners by time and cost. Has its own --help.")
    ] = False,
    layers: Annotated[
        bool, typer.Option("--layers", help="List the model's layers and activation sizes. Has its own --help.")
    ] = False,
    measure: Annotated[
        bool, typer.Option("--measure", help="Time each layer here, for better predictions. Has its own --help.")
    ] = False,
    learn: Annotated[
        bool, typer.Option("--learn", help="Record planners' results for the metainf planner. Has its own --help.")
    ] = False,
) -> None:
    """Plan a job: which device computes which layers, how much memory each needs, and the predicted step time.

    Nothing is trained. Times come from the cluster file, and from `shoal plan --measure` if plan.profile is set.
    """
    from shoal.processes.preloading import import_libraries, modules_for

    silence = Silence()
    with starting(silent=as_json, silence=silence):
        import_libraries(modules_for(job, overrides))
    from shoal.analysis.report.comparison import comparison_json, comparison_lines
    from shoal.analysis.report.planning import bucket_line, constants, plan_json, plan_lines
    from shoal.analysis.report.predicting import remarks
    from shoal.preparation.prepare import load

    if out is not None:
        _check_out(out)
    settings = all_overrides(job, overrides, recipe=recipe)
    with waiting("planning", silent=as_json, silence=silence) as tell:
        asked = [[*settings, f"plan.name={name}"] for name in planner or ()] or [settings]
        found = [_make(*load(job, each, cluster, workers), rehearse=rehearse, tell=tell) for each in asked]
    for made in found:
        if as_json:
            fields = {"planner": made.planner, **plan_json(made.plan, made.cluster), "notes": made.notes}
            if made.comparison is not None:
                fields |= comparison_json(made.comparison, made.job, made.cluster, made.plan)
            echo(json.dumps(fields))
            continue
        lines = plan_lines(made.plan, made.cluster, unused=made.comparison is None)
        if made.plan.prediction is None:
            lines.append(f"no estimate: there is no formula for {made.job.mixing.name}; leave out --estimate")
        if made.usual_s is not None:
            lines += [bucket_line(made.plan, made.usual_s)]
        lines += made.notes
        lines += remarks(made.job, made.cluster, made.plan)
        if made.comparison is not None:
            lines += comparison_lines(made.comparison, made.job, made.cluster, made.plan)
        inputs = constants(made.plan, made.cluster) if explain else ()
        by = f": {made.plan.found_by}" if made.plan.found_by else ""
        echo("\n".join([f"{made.planner}{by}\n", *lines, *inputs, ""]))
    best = min(found, key=lambda made: made.step_s)
    if len(found) > 1 and not as_json and best.plan.prediction is not None:
        for made in found:
            if made.plan.prediction is not None:
                ratio = made.step_s / best.step_s
                echo(f"{made.planner:16} {made.step_s:10.4g} s a step   {ratio:5.2f} x the fastest")
    if out is not None:
        write_whole(out, best.plan.to_json() + "\n")


def _check_out(out: Path) -> None:
    """Only an earlier plan is replaced, and not the one that a run resumes with."""
    from shoal.core.plan import Plan
    from shoal.runtime.loop.folder import RunFolder

    run = RunFolder(out.parent)

    def is_own(text: str) -> bool:
        with suppress(TypeError, LookupError, AttributeError, RecursionError):
            Plan.from_json(text)
            return out != run.plan or not run.checkpoints.is_dir()
        return False

    check_output(out, is_own)


@dataclass(frozen=True, slots=True, kw_only=True)
class _PlanResult:
    """A plan, with the job as planned. `usual_s` is the step time with the default bucket size, if bucket sizes were
    tuned. There is a `comparison` if a policy has chosen the placement."""

    job: Job
    cluster: Cluster
    plan: Plan
    usual_s: float | None = None
    notes: tuple[str, ...] = ()
    comparison: Comparison | None = None

    @property
    def planner(self) -> str:
        return self.job.plan.name

    @property
    def step_s(self) -> float:
        """Infinite if there is no prediction."""
        return self.plan.prediction.step_s if self.plan.prediction else float("inf")


def _timed_here(made: _PlanResult, tell: Tell) -> _PlanResult | None:
    """`made` with a prediction from timing the model's blocks; None unless it has devices on this machine."""
    from shoal.analysis.predict.step import step_time
    from shoal.analysis.probe.retime import devices_to_time, retimed, without_overlap

    if not (devices := devices_to_time(made.job, made.cluster, made.plan)):
        return None
    tell(0, 0, "timing a block and the head")
    if (timed := retimed(made.job, made.plan, devices)) is None:
        return None
    prediction = without_overlap(made.job, step_time(made.job, made.cluster, timed, "rehearsal"), devices)
    note = f"computing time of {', '.join(device.name for device in devices)}: a block and the head were timed here"
    return replace(made, plan=replace(timed, prediction=prediction), notes=(*made.notes, note))


def _make(before: Job, cluster: Cluster, *, rehearse: bool, tell: Tell) -> _PlanResult:
    from shoal.analysis.predict.buckets.find import USUAL, with_bucket
    from shoal.analysis.predict.planners import fitted, predicted
    from shoal.analysis.predict.policy import chooses_placement, joint_comparison
    from shoal.job import AUTO
    from shoal.preparation.checked_plans import located

    def planned(job: Job) -> Plan:
        return located(job, lambda: predicted(job, cluster, rehearse=rehearse))

    comparison = None
    if chooses_placement(before, cluster):
        comparison = located(before, partial(joint_comparison, before, cluster, tell, rehearse=rehearse))
    job = settled(before if comparison is None else comparison.job, cluster, tell=tell)
    found = located(job, lambda: fitted(job, cluster, rehearse=rehearse, progress=partial(tell, 0, 0)))
    made = _PlanResult(job=found.job, cluster=cluster, plan=found.plan, notes=found.notes, comparison=comparison)
    if rehearse and job.model.pretrained is not None and (timed := _timed_here(made, tell)) is not None:
        return timed
    if before.mixing.bucket != AUTO:
        return made
    with suppress(UserError):  # some algorithms need more buckets than the default size gives
        usual = planned(with_bucket(found.job, USUAL)).prediction
        made = replace(made, usual_s=usual and usual.step_s)
    return made
