"""``shoal probe --operators`` and ``--from-run``: how fast devices are at what models do."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal.cli.completion import complete_run
from shoal.cli.models import NAME, named_device
from shoal.cli.options import AsJson, check_target
from shoal.cli.waiting import waiting
from shoal.errors import UserError

if TYPE_CHECKING:
    from shoal.core.durations import Curve

OPERATORS_EXAMPLES = """\
\b
Examples:
  shoal probe --operators
  shoal probe --operators --device cuda:1 --precision bfloat16    beside what is there
  shoal plan job.toml --set plan.profile=profile.json
"""
ATTAINED_EXAMPLES = """\
\b
Examples:
  shoal probe --from-run runs/job/1 --out attained.toml
  shoal plan job.toml --cluster attained.toml
"""


def add_to(app: typer.Typer) -> None:
    app.command(hidden=True, epilog=OPERATORS_EXAMPLES)(operators)
    app.command(hidden=True, epilog=ATTAINED_EXAMPLES)(attained)


def operators(
    out: Annotated[
        Path, typer.Option("--out", help="Where to write, or add to (default: profile.json).", show_default=False)
    ] = Path(NAME),
    device: Annotated[
        str | None, typer.Option("--device", help='"cpu", "cuda" or "cuda:1" (default: a GPU if there is one).')
    ] = None,
    precision: Annotated[str, typer.Option("--precision", help="float32 or bfloat16, as run.precision.")] = "float32",
    threads: Annotated[int, typer.Option("--threads", min=1, help="Of a CPU, as many as a worker will have.")] = 1,
    seconds: Annotated[float, typer.Option("--seconds", min=1.0, help="About so long.")] = 90.0,
    traces: Annotated[
        Path | None,
        typer.Option("--traces", help="Measure nothing: learn from these traces of torch.profiler, with shapes."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Time operators of all sizes on one device of this machine, and learn how long they take.

    Whoever plans or rehearses a job, whatever its model, then knows what its layers take on such a device. Operators
    and sizes that were not measured take what the device's speeds promise, and that is said. Needs scikit-learn:
    pip install 'shoal[profile]'.
    """
    from shoal.analysis.probe.figures import PRECISIONS
    from shoal.analysis.probe.operators import profile_operators
    from shoal.analysis.probe.profile import save
    from shoal.analysis.profiled import find, learn
    from shoal.core.durations.fit import check_installed
    from shoal.planners._profile import Profile, read

    if precision not in PRECISIONS:
        raise UserError("no such precision", key="--precision", value=precision, hint="write float32 or bfloat16")
    check_installed()
    check_target(out)
    if out.exists():
        read(out)  # nothing is measured in vain: what is there can be added to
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
                threads=threads,
                seconds=seconds,
                tell=lambda at: tell(at.done, at.total, at.text),
            )
    save(Profile.of(operators=learned), out)
    if as_json:
        told = [{"operator": c.operator, "sizes": len(c.sizes), **_errors(c)} for c in learned]
        typer.echo(json.dumps({"out": str(out), "operators": told}))
        return
    width = max(len(curve.operator) for curve in learned)
    typer.echo(f"{'operator':{width}}  sizes  off by, forward  backward")
    for curve in learned:
        sides = [f"{side.error:.0%}, {side.error_95:.0%}" if side else "–" for side in (curve.forward, curve.backward)]
        typer.echo(f"{curve.operator:{width}}  {len(curve.sizes):5}  {sides[0]:>15}  {sides[1]:>8}")
    typer.echo("off by: at sizes that were not learned from, in the median and at the 95th percentile")
    typer.echo(f"\nwrote {out}\n\nfor plans and rehearsals to go by it, write into a job:\n")
    typer.echo(f"[plan]\nprofile = {json.dumps(str(out))}")


def _errors(curve: Curve) -> dict[str, Any]:
    return {
        name: None if side is None else {"error": side.error, "error_95": side.error_95}
        for name, side in (("forward", curve.forward), ("backward", curve.backward))
    }


def attained(
    run: Annotated[
        Path,
        typer.Argument(help="The folder of a run, or of all runs of a job: the newest.", autocompletion=complete_run),
    ],
    out: Annotated[Path, typer.Option("--out", help="Where to write (default: cluster.toml).")] = Path("cluster.toml"),
    force: Annotated[bool, typer.Option("--force", help="Overwrite a file that is there.")] = False,
    as_json: AsJson = False,
) -> None:
    """Write the cluster of a finished run, with the speeds that its devices attained there.

    Whatever is planned or rehearsed with that file computes as long as in the run. Links stay as they were written.
    """
    from shoal import cluster as clusters
    from shoal.analysis.explain import attained as speeds_of
    from shoal.analysis.report.measured import run_folder
    from shoal.runtime.launch.prepare import read
    from shoal.utils import text
    from shoal.utils.files import write_whole

    folder = run_folder(run)
    check_target(out)
    if out.exists() and not force:
        raise UserError("exists already", file=str(out), hint="name another with --out, or overwrite it with --force")
    with waiting("reading the run", silent=as_json):
        found, before = speeds_of(folder), read(folder).cluster
    write_whole(out, clusters.dump(found))
    if as_json:
        told = {d.name: {"flops": d.flops, "memory_bandwidth": d.memory_bandwidth_bytes_per_s} for d in found.devices}
        typer.echo(json.dumps({"out": str(out), "devices": told}))
        return
    rows = [["device", "speed", "before", "memory bandwidth", "before"]]
    for device, old in zip(found.devices, before.devices, strict=True):
        speeds = [f"{text.count(each.flops)}FLOP/s" for each in (device, old)]
        widths = [f"{text.size(each.memory_bandwidth_bytes_per_s)}/s" for each in (device, old)]
        rows.append([device.name, *speeds, *widths])
    typer.echo("\n".join([*text.aligned(rows), "", f"wrote {out}"]))
