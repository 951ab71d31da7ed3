"""What the codecs between pipeline stages cost in loss, as the steps that make the progress of one exact step.

Each cut adds its share of the excess that `shoal.mixing.pricing.loss_table` has for the codec of its activations. The
excess follows the variance of the rounding, so it is scaled by `VARIANCE_PER_BIT` for other numbers of bits. A kind of
codec that is not in the table counts as exact.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

from shoal.compress import parse
from shoal.core.link_codecs import activation_links, lossy_activation_codecs, policy
from shoal.core.plan import Plan
from shoal.job import AUTO, Job
from shoal.job.tables import Compression
from shoal.mixing.pricing.loss_table import measured

VARIANCE_PER_BIT = 4.0


@dataclass(frozen=True, slots=True)
class CutCodec:
    """A ``[compress]`` table that a planner tries."""

    description: str
    table: Mapping[str, Any]

    def compression(self, job: Job) -> Compression:
        """As if `job` had the table in its file."""
        return Compression.model_validate({**self.table, "both_losses": job.compress.both_losses})


CUT_CODECS = (
    CutCodec("6 bits, and 4 for gradients", {"name": "rotated", "bits": 6, "gradients": "rotated/4"}),
    CutCodec("8 bits", {"name": "rotated"}),
)
"""Those that send the fewest bytes come first. AdaTopK at a factor of 4 sends more than the first, and costs more."""


def codec_of(job: Job) -> CutCodec | None:
    """The one of `CUT_CODECS` that the job names, if any."""
    table = job.compress.model_dump()
    return next((codec for codec in CUT_CODECS if codec.compression(job).model_dump() == table), None)


def cut_steps(plan: Plan) -> float:
    """The price of the codecs in a mean replica of `plan`."""
    if not plan.codecs:
        return 1.0
    links = sorted(">".join(link) for link in activation_links(plan.routes))
    return 1 + sum(_excess(plan.codecs[link]) for link in links if link in plan.codecs) / len(plan.routes)


def codec_steps(job: Job, cuts: int) -> float:
    """The same before there is a plan, for so many `cuts` with the codec that the job names."""
    if job.compress.name == AUTO or not cuts:
        return 1.0
    anywhere = ("", "")
    return 1 + cuts * _excess(policy(job)({anywhere: 1.0}, {anywhere: 4.0})[anywhere].name)


def coded_cuts(plan: Plan) -> int:
    """The compressed cuts of a mean replica."""
    return round(len({frozenset(link.split(">")) for link in plan.codecs}) / len(plan.routes))


def unmeasured_codecs(plan: Plan) -> list[str]:
    """The lossy codecs of `plan` that are not in the table, each as a phrase."""
    known = {run.codec for run, _ in measured().cuts}
    return [f"{name} between stages" for name in lossy_activation_codecs(plan) if name not in known]


@cache
def _excess(codec: str) -> float:
    """What one cut adds to the price, from the row of its kind with the nearest number of bits."""
    rows = [(run, cost) for run, cost in measured().cuts if type(parse(run.codec)) is type(parse(codec))]
    if not rows:
        return 0.0
    run, cost = min(rows, key=lambda row: abs(_bits(row[0].codec) - _bits(codec)))
    return (cost - 1) / run.cuts * VARIANCE_PER_BIT ** (_bits(run.codec) - _bits(codec))


def _bits(codec: str) -> int:
    return int(codec.split("/")[1])
