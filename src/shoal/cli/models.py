"""``shoal plan --layers`` and ``--measure``: list a model's layers, and time them on this machine."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.measuring import PROFILE_FILE, named_device
from shoal.cli.options import AsJson, ClusterFile, JobFile, Overrides, Recipe, Workers
from shoal.launcher.job_settings import all_overrides
from shoal.utils import text
from shoal.utils.files import check_output, check_target, write_whole
from shoal.utils.terminal import echo
from shoal.utils.text import plural
from shoal.utils.waiting import waiting

if TYPE_CHECKING:
    from shoal.job import Job
    from shoal.planners.costs.profile import Timing

GRAPH_EXAMPLES = """\
\b
Examples:
  shoal plan job.toml --layers
  shoal plan job.toml --layers --ops
  shoal plan job.toml --layers --dot graph.dot
"""
PROFILE_EXAMPLES = """\
\b
Examples:
  shoal plan job.toml --measure
  shoal plan job.toml --measure --device cuda:1
  shoal plan job.toml --measure --set batch.micro=4    add another micro-batch size
  shoal plan job.toml --set plan.profile=profile.json
"""


@app.command(hidden=True, epilog=GRAPH_EXAMPLES)
def graph(
    job: JobFile,
    overrides: Overrides = None,
    recipe: Recipe = None,
    ops: Annotated[bool, typer.Option("--ops", help="List operators instead of layers.")] = False,
    dot: Annotated[Path | None, typer.Option("--dot", help="Write the layer graph to this Graphviz file.")] = None,
    as_json: AsJson = False,
) -> None:
    """Capture the job's model and loss as an operator graph, and list the layers that planners see.

    FLOPs and bytes are per sample. "crosses" is the size of the activations sent if the model is split after a layer.
    """
    from shoal import job as jobs
    from shoal.analysis.report.graphs import DOT_HEAD, as_dot, layer_lines, op_lines
    from shoal.core import loading

    if dot is not None:
        check_output(dot, lambda text: text.startswith(DOT_HEAD), key="--dot")
    loaded = jobs.load(job, all_overrides(job, overrides, recipe=recipe))
    found = loading.inspect_job(loaded, partial(loading.capture, loaded)).graph
    if dot is not None:
        write_whole(dot, as_dot(found))
    if as_json:
        layers = [{"name": layer.name, "ops": list(layer.ops)} for layer in found.layers]
        echo(json.dumps({**found.to_dict(), "layers": layers}))
        return
    echo("\n".join(op_lines(found) if ops else layer_lines(found)))


@app.command(hidden=True, epilog=PROFILE_EXAMPLES)
def profile(
    job: JobFile,
    out: Annotated[
        Path | None, typer.Option("--out", help="Profile to create or extend (default: profile.json next to the job).")
    ] = None,
    device: Annotated[
        str | None, typer.Option("--device", help='"cpu", "cuda", "cuda:1", "mps" or "xpu" (default: a GPU if any).')
    ] = None,
    repeats: Annotated[int, typer.Option("--repeats", min=1, help="Timings per layer; the median is used.")] = 7,
    overrides: Overrides = None,
    recipe: Recipe = None,
    cluster: ClusterFile = None,
    workers: Workers = None,
    as_json: AsJson = False,
) -> None:
    """Time the forward and backward pass of every layer of the job's model on one device of this machine.

    Set plan.profile to the resulting file, and planning and simulation use these timings instead of estimates from
    FLOPs and bytes. One file can hold several device kinds, dtypes and micro-batch sizes, so measure every kind of
    device in the cluster into it. A pretrained model is timed with the CPU threads that a worker of the cluster gets.
    For a job with plan.fuse, the gain from compiling and the compile time are measured too.
    """
    from shoal import job as jobs
    from shoal.analysis.probe.fusion import time_fusion
    from shoal.analysis.probe.profile import profile as measure
    from shoal.analysis.probe.profile import save
    from shoal.planners.costs.profile import Profile, read
    from shoal.preparation.slots import cluster_of, on_this_machine, with_threads

    loaded = jobs.load(job, all_overrides(job, overrides, recipe=recipe))
    pretrained = loaded.model.pretrained is not None
    devices = cluster_of(loaded, cluster, workers).devices if pretrained or cluster or workers else ()
    if pretrained:  # its timings are used unscaled, so measure with a worker's threads
        together = max(Counter(device.host for device in devices).values())
        loaded = with_threads(loaded, on_this_machine(together))
    target = out or job.parent / PROFILE_FILE
    check_target(target)
    if target.exists():
        read(target)  # reject an invalid profile before measuring
    with waiting("measuring the device", silent=as_json) as tell:
        timings = measure(loaded, device=named_device(device), repeats=repeats, tell=tell)
        if loaded.plan.fuse:
            tell(0, 0, "compiling the model's blocks")
        fusion = time_fusion(loaded, named_device(device), repeats=repeats)
    count = len(save(Profile.of(timings, fusion=[fusion] if fusion else []), target).entries)
    if as_json:
        layers = [{**timing.model_dump(mode="json"), "efficiency": timing.efficiency} for timing in timings]
        compiled = {"fusion": fusion.model_dump(mode="json")} if fusion else {}
        echo(json.dumps({"out": str(target), "layers": layers, **compiled}))
        return
    written = f"wrote {target} ({plural(count, 'timing')})"
    gain = [f"compiling takes {fusion.compile_s:.1f} s and saves {fusion.gain:.1%} of a block's time"] if fusion else []
    echo("\n".join([*_table(timings), "", *gain, written, *_next(loaded, job, target)]))


def _table(timings: Sequence[Timing]) -> list[str]:
    """One row per layer, and a total."""
    first = timings[0]
    speed = f"{text.count(first.flops_per_s)}FLOP/s, {text.size(first.bytes_per_s)}/s of memory bandwidth"
    width = max(len("layer"), *(len(timing.layer) for timing in timings))
    whole = sum(t.roofline_s for t in timings) / sum(t.seconds for t in timings)
    rows = [(t.layer, t.forward_s, t.backward_s, _share(t)) for t in timings]
    rows.append(
        ("all", sum(t.forward_s for t in timings), sum(t.backward_s for t in timings), f"{min(1.0, whole):.0%}")
    )
    lines = [
        f"{first.kind}, {first.dtype}, micro-batches of {first.samples}; {speed}",
        "",
        f"{'layer':{width}}  forward ms  backward ms  efficiency",
        *(f"{name:{width}}  {1e3 * f:10.3f}  {1e3 * b:11.3f}  {share:>10}" for name, f, b, share in rows),
    ]
    if any(timing.ratio > 1.0 for timing in timings):
        lines.append("* faster than the roofline allows, as cached data can be; plans count it as 100%")
    return lines


def _share(timing: Timing) -> str:
    """The efficiency, or a dash for a layer without counted FLOPs or bytes."""
    if not timing.roofline_s:
        return "–"
    return f"{timing.efficiency:.0%}{'*' * (timing.ratio > 1.0)}"


def _next(loaded: Job, job: Path, target: Path) -> list[str]:
    """Instructions for using the profile in the job."""
    base, file = loaded.base.resolve(), target.resolve()
    if loaded.plan.profile is not None and (base / loaded.plan.profile).resolve() == file:
        return ["the job already uses it for planning and simulation"]
    said = file.relative_to(base) if file.is_relative_to(base) else file
    return [
        "",
        f"to use it for planning and simulation, add to {job}:",
        "",
        "[plan]",
        f"profile = {json.dumps(str(said))}",
    ]
