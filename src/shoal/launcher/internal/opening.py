"""The first lines of a run: where it is, what computes it, and who holds which layers."""

from __future__ import annotations

from shoal.analysis.report.placement import plan_log_lines
from shoal.analysis.report.planning import codec_lines
from shoal.core.streaming import offloads_in_passes
from shoal.devices.hardware import unused_gpu
from shoal.elastic.layout import is_pooled
from shoal.preparation.precision import own_precision
from shoal.preparation.prepare import Prepared
from shoal.preparation.private_data import protection
from shoal.preparation.slots import slots_of
from shoal.utils import registry
from shoal.utils.text import plural

OFFLOADS = "this one offloads to train at once, but a run with --set plan.name=op-fence would pool their memory"


def opening_lines(prepared: Prepared, *, real: bool) -> list[str]:
    """`real`: the workers compute on the devices of their cluster, which are neither simulated nor emulated."""
    mix = prepared.job.mixing
    parts = [mix.name if mix.topology is None else f"{mix.name} on {registry.split(mix.topology)[0]}"]
    parts.append(f"{plural(prepared.job.run.threads or 1, 'thread')} per worker")
    if prepared.job.model.pretrained is not None:
        parts.append(own_precision(prepared.job, prepared.cluster))
    if real:
        parts.append(_devices(prepared))
    first = f"run in {prepared.folder.root}: {', '.join(parts)}"
    return [first, *prepared.notes, *_plan_lines(prepared), *codec_lines(prepared.plan)]


def _devices(prepared: Prepared) -> str:
    workers = sum(device.kind != "cpu" for device in prepared.cluster.devices)
    if not workers:
        unused = unused_gpu()
        return "on the CPU" if unused is None else f"on the CPU ({unused[0]})"
    used = slots_of(prepared.cluster)[0].gpus[:workers]
    count = prepared.gpus or len(used)
    text = f"{workers} workers share {plural(count, 'GPU')}" if workers > count else plural(count, "GPU")
    models = ", ".join(dict.fromkeys(gpu.model for gpu in used if gpu.model))
    return f"{text} ({models})" if models else text


def _plan_lines(prepared: Prepared) -> list[str]:
    """Who holds which layers. The members of a pooled run make their own plans, and report them."""
    elastic = prepared.open or prepared.job.run.on_failure == "continue"
    if elastic and is_pooled(prepared.job):
        return []
    if prepared.open and prepared.plan.experts is None:
        if prepared.job.data.private:
            return ["plan: every member holds the whole model, and keeps its own data", protection(prepared.job)]
        if not prepared.joined and any(map(offloads_in_passes, prepared.plan.routes[0].segments)):
            return [f"plan: every member holds the whole model; {OFFLOADS}"]
        return ["plan: every member holds the whole model"]
    return plan_log_lines(prepared.plan)
