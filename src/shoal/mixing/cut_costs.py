"""What the codecs between pipeline stages cost in loss, as the steps that make the progress of one exact step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from shoal.core.plan import Plan
from shoal.job import Job
from shoal.job.tables import Compression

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
