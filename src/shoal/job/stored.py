"""The job of a stored run keeps its meaning when Shoal's defaults change.

`KEPT` lists the keys whose default may differ between versions or machines. Add a key to it when you change its
default, or when a new key's default changes what older versions did. The options of synchronisation algorithms are in
`shoal.job.changed_options` instead, and the settings of recipes in `shoal.job.changed_recipes`.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.job import migrations
from shoal.job.job import Job, from_source
from shoal.job.tables import AUTO, Planning
from shoal.utils.files import Source

KEPT: Mapping[str, Any] = {
    "model.revision": None,
    "model.adapt.frozen": None,
    "model.adapt.routers": True,
    "model.adapt.experts": "legacy",
    "model.kernels": "legacy",
    "model.towers": True,
    "model.share_prefixes": False,
    "model.task": "custom",
    "data.encoding": None,
    "data.rendering": 1,
    "data.variables": {},
    "data.pack": None,
    "grpo.csv_numbers": False,
    "batch.micro": None,
    "optimizer.matrices": "by-width",
    "optimizer.outer_step": "plain",
    "plan.recompute": None,
    "plan.execution": "graph",
    "compress.name": None,
    "compress.factor": None,
    "compress.compact": False,
    "compress.compact_gradients": True,
    "compress.select": "micro-batch",
    "compress.both_losses": False,
    "run.precision": None,
    "run.on_failure": None,
    "run.stop_grace": None,
    "run.collective": None,
    "run.fast_links": "never",
    "run.divergence_limit": 0.0,
}
"""Key → the value implied by a stored job from before the key existed; None if there is no such value."""
KEPT_OPEN = ("mixing.name", "model.adapt.average")
"""Further keys whose defaults an elastic run chooses."""
KEPT_PRIVATE = ("mixing.secure",)
"""Further keys whose defaults a run with private data chooses."""
BATCH_RECIPES = ({"micro": 1, "drop_after": "auto"}, {"micro": 1, "adapt_every": 20})
"""The ``drop-compute`` and ``omnilearn`` recipes. In Shoal 0.1 they replaced the job's whole ``[batch]`` table."""


def load_stored(path: str | Path, overrides: Sequence[str] = ()) -> Job:
    """Load a run's job with the defaults of the version that wrote it. Arguments and errors as for `load`."""
    return from_source(migrations.stored_source(path).overridden(overrides))


def resumed(job: Job, stored: Job, *, open: bool = False) -> Job:
    """`job` with the `stored` job's value for each key of `KEPT` that it leaves unset. These keys then count as set.

    A strategy's name is taken together with its options. A value that conflicts with `job` is skipped.
    """
    job = _with_choices(job, stored)
    for key in (*KEPT, *(KEPT_OPEN if open else ()), *(KEPT_PRIVATE if job.data.private else ())):
        path, unset = tuple(key.split(".")), (None, AUTO) if key in KEPT_OPEN else (None,)
        if job.source.value(path) not in unset or stored.source.value(path) is None:
            continue
        table = path[:-1]
        paths = [(*table, name) for name in stored.source.value(table)] if path[-1] == "name" else [path]
        values = {at: stored.source.value(at) for at in paths if job.source.value(at) in unset}
        origins = {**job.source.flags, **dict.fromkeys(values, stored.source.file)}  # for error messages
        with suppress(UserError):
            job = from_source(replace(_with(job.source, values), flags=origins))
    return job


def leaves_codec_open(job: Job) -> bool:
    """Whether ``mixing.policy = "fastest"`` may choose the codec between stages."""
    is_named = job.source.value(("compress", "name")) not in (None, AUTO) or job.compress.gradients is not None
    return not is_named and job.compress.policy == "uniform"


def _with_choices(job: Job, stored: Job) -> Job:
    """`job` with what the searches that it asks for found for the `stored` job; another search might differ."""
    values: dict[tuple[str, ...], Any] = {}
    if job.mixing.undecided and stored.mixing.policy == job.mixing.policy:
        values = {("mixing", key): value for key, value in stored.source.value(("mixing",)).items()}
        if stored.plan.whole_replicas:
            values["plan", "whole_replicas"] = True
        if job.mixing.policy == "fastest" and job.plan.name == stored.plan.name == AUTO:
            if leaves_codec_open(job):
                values["compress",] = stored.source.value(("compress",))
            if job.plan.schedule == Planning().schedule:
                values["plan", "schedule"] = stored.plan.schedule
    if job.plan.fuse == AUTO:  # None for a run from before there was fusion
        values["plan", "fuse"] = stored.plan.fuse
        if job.mixing.bucket == AUTO:
            values["mixing", "bucket"] = stored.source.value(("mixing", "bucket"))
    if job.source.value(("mixing", "bucket")) not in (None, AUTO):
        values.pop(("mixing", "bucket"), None)
    origins = {**job.source.flags, **dict.fromkeys(values, stored.source.file)}
    return from_source(replace(_with(job.source, values), flags=origins)) if values else job


def _with(source: Source, values: Mapping[tuple[str, ...], Any]) -> Source:
    raw = copy.deepcopy(dict(source.raw))
    for (*tables, name), value in values.items():
        table = raw
        for part in tables:
            table = table.setdefault(part, {})
        table[name] = value
    return replace(source, raw=raw)
