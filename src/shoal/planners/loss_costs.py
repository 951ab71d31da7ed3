"""The steps that a job and its plan need for the progress of one exact step, by `shoal.mixing.loss_costs`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from shoal.core.plan import Plan
from shoal.job import Job
from shoal.job.tables import Compression
from shoal.mixing.group_links import Group
from shoal.mixing.group_rule import ADAPTIVE_OPTIMIZERS, effective_members
from shoal.mixing.prices import ADAPTIVE, Deltas, Method, allowed_methods, method_of

MEASURED_CUTS = 3


@dataclass(frozen=True, slots=True)
class CutCodec:
    """A ``[compress]`` table, and its steps per exact step with `MEASURED_CUTS` cuts.

    They are measured with all weights trained, by `benchmarks/claims/all_weights.py`.
    """

    description: str
    table: Mapping[str, Any]
    steps: float

    def compression(self, job: Job) -> Compression:
        """As if `job` had the table in its file."""
        return Compression.model_validate({**self.table, "both_losses": job.compress.both_losses})


CUT_CODECS = (
    CutCodec("6 bits, and 4 for gradients", {"name": "rotated", "bits": 6, "gradients": "rotated/4"}, 1.06),
    CutCodec("8 bits", {"name": "rotated"}, 1.005),
)
"""Those that send the fewest bytes come first. AdaTopK at a factor of 4 sends more than the first, and costs 1.10.

The cost of 8 bits is below the noise of a run. They have a 330th of the variance of 4 bits, which cost 1.67."""


def written_method(job: Job) -> Method | None:
    """The method that the job runs with fixed membership, if it names `ADAPTIVE` for all parameters."""
    if job.mixing.name != ADAPTIVE or job.mixing.group:
        return None
    options = {**dict(job.options["mixing"]), **job.mixing.extra}  # a codec has the name that the job gives it
    keys = ("period", "momentum", "owners", "hops") if options["period"] else ("codec", "hops", "late")
    return method_of({key: options[key] for key in keys})


def methods_for(job: Job, fixed: Mapping[str, Any], group: Group) -> Iterator[Method]:
    """Those of an elastic run with these `fixed` options. Chunks stay equal, so that the job names no device."""
    follows_rule = job.optimizer.name in ADAPTIVE_OPTIMIZERS and not job.data.private
    for method in allowed_methods(fixed, group, can_stream=True, steps=job.run.steps if follows_rule else None):
        yield replace(method, owners={}) if isinstance(method, Deltas) else method


def method_steps(job: Job, method: Method, shares: list[int]) -> float:
    """For replicas with these `shares` of the batch."""
    all_weights = job.model.adapt.name == "none"
    return method.steps_per_exact_step(workers=effective_members(shares), steps=job.run.steps, all_weights=all_weights)


def codec_of(job: Job) -> CutCodec | None:
    """The one of `CUT_CODECS` that the job names, if any."""
    table = job.compress.model_dump()
    return next((codec for codec in CUT_CODECS if codec.compression(job).model_dump() == table), None)


def codec_steps(job: Job, cuts: int) -> float:
    """For a pipeline with so many compressed `cuts`. A codec whose cost has not been measured counts as exact."""
    codec = codec_of(job)
    return 1.0 if codec is None else 1 + (codec.steps - 1) * cuts / MEASURED_CUTS


def coded_cuts(plan: Plan) -> int:
    """Those of a mean replica."""
    return round(len({frozenset(link.split(">")) for link in plan.codecs}) / len(plan.routes))


def steps_of(job: Job, plan: Plan) -> float:
    """For the synchronisation and the codecs of `plan` together."""
    method = written_method(job)
    shares = [route.share for route in plan.routes]
    steps = 1.0 if method is None else method_steps(job, method, shares)
    return steps * codec_steps(job, coded_cuts(plan))
