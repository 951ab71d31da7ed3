"""``shoal plan --learn``: record the planners' step times, from which ``metainf`` chooses a planner."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.measuring import PROFILE_FILE
from shoal.cli.options import AsJson, ClusterFile, Overrides, Workers
from shoal.launcher.job_settings import settled
from shoal.utils.files import check_target
from shoal.utils.progress import Tell
from shoal.utils.terminal import echo
from shoal.utils.waiting import waiting

if TYPE_CHECKING:
    from shoal.cluster import Cluster
    from shoal.job import Job
    from shoal.planners._cases import Case

EXAMPLES = """\
\b
Examples:
  shoal plan --learn runs/job/1 runs/job/2
  shoal plan --learn job.toml --cluster cluster.toml
  shoal plan job.toml --planner metainf --set plan.profile=profile.json
"""


@app.command(hidden=True, epilog=EXAMPLES)
def learn(
    sources: Annotated[list[Path], typer.Argument(metavar="RUN_OR_JOB...", help="Run folders or job files.")],
    cluster: ClusterFile = None,
    overrides: Overrides = None,
    workers: Workers = None,
    out: Annotated[
        Path, typer.Option("--out", help="Profile to create or extend (default: profile.json).", show_default=False)
    ] = Path(PROFILE_FILE),
    as_json: AsJson = False,
) -> None:
    """Record the step time of each run, and the simulated step time of each job under every planner.

    The planner "metainf" chooses from these records, and `shoal plan --compare` shows what it expects. --cluster, --set
    and --workers apply to jobs only; a run has its own cluster and settings.
    """
    from shoal.analysis.probe.profile import save
    from shoal.planners.costs.profile import Profile, read
    from shoal.preparation.prepare import load

    check_target(out)
    if out.exists():
        read(out)  # reject an invalid profile before simulating
    with waiting("learning", silent=as_json) as tell:
        cases = [
            _of_run(path) if path.is_dir() else _of_job(*load(path, overrides or [], cluster, workers), tell)
            for path in sources
        ]
    save(Profile.of(cases=cases), out)
    if as_json:
        echo(json.dumps({"out": str(out), "cases": [case.model_dump() for case in cases]}))
        return
    for path, case in zip(sources, cases, strict=True):
        told = ", ".join(f"{name} {slower:.3g} ×" for name, slower in case.slower.items() if slower)
        echo(f"{path}, {'measured' if case.measured else 'simulated'}: {told} the pure compute time")
    echo(f"\nwrote {out}\n\nto choose a planner from it, add to a job:\n")
    echo(f'[plan]\nname = "metainf"\nprofile = {json.dumps(str(out))}')


def _of_run(path: Path) -> Case:
    from shoal.analysis.explain.recorded import recorded
    from shoal.analysis.report.measured import run_folder
    from shoal.planners import planning
    from shoal.planners.costs.experience import case_of

    run = recorded(run_folder(path))
    job, cluster, plan = run.prepared.job, run.prepared.cluster, run.prepared.plan
    steps = {plan.found_by or job.plan.name: run.step_s}
    return case_of(planning.problem_of(job, cluster), steps, measured=not run.simulated)


def _of_job(job: Job, cluster: Cluster, tell: Tell) -> Case:
    from shoal.analysis.predict.planners import candidates
    from shoal.planners import planning
    from shoal.planners.costs.experience import case_of

    job = settled(job, cluster, tell=tell)
    found = candidates(job, cluster, progress=tell)
    if found.left:
        raise KeyboardInterrupt
    steps = {**dict.fromkeys(found.refused), **{each.planner: each.prediction.step_s for each in found.all}}
    return case_of(planning.problem_of(job, cluster), steps)
