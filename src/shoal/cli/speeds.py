"""``shoal probe --operators`` and ``--from-run``: device speeds from operator timings or from a finished run."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal.cli.commands import app
from shoal.cli.completion import complete_toml
from shoal.cli.measuring import PROFILE_FILE, named_device
from shoal.cli.options import AsJson, Overrides, RunOrRuns
from shoal.errors import UserError
from shoal.utils import limits, text
from shoal.utils.files import check_target, write_whole
from shoal.utils.terminal import echo
from shoal.utils.waiting import waiting

if TYPE_CHECKING:
    from shoal.core.durations import Curve, Sizes
    from shoal.job import Job

OPERATORS_EXAMPLES = """\
\b
Examples:
  shoal probe --operators
  shoal probe --operators job.toml                                also time this job's shapes
  shoal probe --operators --device cuda:1 --precision bfloat16    add another device
  shoal plan job.toml --set plan.profile=profile.json
"""
ATTAINED_EXAMPLES = """\
\b
Examples:
  shoal probe --from-run runs/job/1 --out attained.toml
  shoal plan job.toml --cluster attained.toml
"""


@app.command(hidden=True, epilog=OPERATORS_EXAMPLES)
def operators(
    job: Annotated[
        Path | None,
        typer.Argument(metavar="[JOB]", help="A job file, whose shapes are timed too.", autocompletion=complete_toml),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option("--out", help="Profile to create or extend (default: profile.json, next to the job if any)."),
    ] = None,
    device: Annotated[
        str | None, typer.Option("--device", help='"cpu", "cuda", "cuda:1", "mps" or "xpu" (default: a GPU if any).')
    ] = None,
    precision: Annotated[
        str | None, typer.Option("--precision", help="float32, bfloat16 or float16 (default: the job's, or float32).")
    ] = None,
    threads: Annotated[
        int | None,
        typer.Option(
            "--threads",
            min=1,
            max=limits.THREADS,
            help="CPU threads; use as many as a worker will (default: run.threads, or 1).",
        ),
    ] = None,
    seconds: Annotated[float, typer.Option("--seconds", min=1.0, help="Approximate total measuring time.")] = 90.0,
    traces: Annotated[
        Path | None,
        typer.Option(
            "--traces", help="Fit to these torch.profiler traces, recorded with shapes, instead of measuring."
        ),
    ] = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Time operators over a range of sizes on one device of this machine, and fit a model of their durations.

    Planning and simulation can then predict the layer times of any model on such a device. Operators and sizes that
    were not measured fall back to the device's roofline, with a note. Name a job to measure its sizes as well.
    Needs scikit-learn, from the extra `profile`.
    """
    from shoal import job as jobs
    from shoal.analysis.probe.figures import PRECISIONS
    from shoal.analysis.probe.operators import profile_operators
    from shoal.analysis.probe.profile import save
    from shoal.analysis.profiled.operators import learn
    from shoal.analysis.profiled.reading import find
    from shoal.core.durations.fit import check_installed
    from shoal.planners.costs.profile import Profile, read

    if job is None and overrides:
        raise UserError("there is no job to change", key="--set", value=overrides[0], hint="name a job file")
    if job is not None and traces is not None:
        raise UserError("traces have their own shapes", key="--traces", value=str(traces), hint="leave out the job")
    loaded = None if job is None else jobs.load(job, overrides or ())
    folder = Path()
    if loaded is not None:
        folder = loaded.base
        precision = precision or loaded.run.precision
        threads = threads or loaded.run.threads
    precision = precision or "float32"
    out = out or folder / PROFILE_FILE
    if precision not in (*PRECISIONS, "float16"):
        raise UserError(
            "no such precision", key="--precision", value=precision, hint="write float32, bfloat16 or float16"
        )
    check_installed()
    check_target(out)
    if out.exists():
        read(out)  # reject an invalid profile before measuring
    if traces is not None:
        if not (files := find(traces)):
            hint = "name a file, or a folder of them, that torch.profiler has exported"
            raise UserError("no trace there", key="--traces", value=str(traces), hint=hint)
        with waiting("reading traces", silent=as_json):
            learned = learn(files, dtype=precision)
    else:
        with waiting("measuring the device", silent=as_json) as tell:
            learned = profile_operators(
                device=named_device(device),
                dtype=precision,
                threads=threads or 1,
                calls=() if loaded is None else _calls(loaded),
                seconds=seconds,
                tell=tell,
            )
    save(Profile.of(operators=learned), out)
    if as_json:
        told = [{"operator": c.operator, "sizes": len(c.sizes), **_errors(c)} for c in learned]
        echo(json.dumps({"out": str(out), "operators": told}))
        return
    width = max(len(curve.operator) for curve in learned)
    echo(f"{'operator':{width}}  sizes   error: forward  backward")
    for curve in learned:
        sides = [f"{side.error:.0%}, {side.error_95:.0%}" if side else "–" for side in (curve.forward, curve.backward)]
        echo(f"{curve.operator:{width}}  {len(curve.sizes):5}  {sides[0]:>15}  {sides[1]:>8}")
    echo("error: median and 95th percentile, on held-out sizes")
    echo(f"\nwrote {out}\n\nto use it for planning and simulation, add to a job:\n")
    if loaded is not None:
        out = Path(out.name) if out.parent.samefile(folder) else out.resolve()
    echo(f"[plan]\nprofile = {json.dumps(str(out))}")


def _calls(job: Job) -> list[tuple[str, Sizes]]:
    from shoal.core import loading
    from shoal.core.durations.layers import calls_of

    return loading.inspect_job(job, lambda loaded: calls_of(loading.capture_operators(job, loaded), job.batch.micro))


def _errors(curve: Curve) -> dict[str, Any]:
    return {
        name: None if side is None else {"error": side.error, "error_95": side.error_95}
        for name, side in (("forward", curve.forward), ("backward", curve.backward))
    }


@app.command(hidden=True, epilog=ATTAINED_EXAMPLES)
def attained(
    run: RunOrRuns,
    out: Annotated[Path, typer.Option("--out", help="Cluster file to write.")] = Path("cluster.toml"),
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
    as_json: AsJson = False,
) -> None:
    """Write a finished run's cluster file, with the speeds that its devices achieved in that run.

    Plans and simulations with this file reproduce the run's compute times. Links are left unchanged.
    """
    from shoal import cluster as clusters
    from shoal.analysis.explain.attained import attained as speeds_of
    from shoal.analysis.report.measured import run_folder
    from shoal.preparation.prepare import read

    folder = run_folder(run)
    check_target(out)
    if out.exists() and not force:
        raise UserError("exists already", file=str(out), hint="name another with --out, or overwrite it with --force")
    with waiting("reading the run", silent=as_json):
        found, before = speeds_of(folder), read(folder).cluster
    write_whole(out, clusters.dump(found))
    if as_json:
        told = {d.name: {"flops": d.flops, "memory_bandwidth": d.memory_bandwidth_bytes_per_s} for d in found.devices}
        echo(json.dumps({"out": str(out), "devices": told}))
        return
    rows = [["device", "speed", "before", "memory bandwidth", "before"]]
    for device, old in zip(found.devices, before.devices, strict=True):
        speeds = [f"{text.count(each.flops)}FLOP/s" for each in (device, old)]
        widths = [f"{text.size(each.memory_bandwidth_bytes_per_s)}/s" for each in (device, old)]
        rows.append([device.name, *speeds, *widths])
    echo("\n".join([*text.aligned(rows), "", f"wrote {out}"]))
