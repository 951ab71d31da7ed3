"""The rows into which dynamic packing joins records: how long they may be, and how many of them a step takes."""

from __future__ import annotations

import math
from statistics import NormalDist
from typing import TYPE_CHECKING, Any

from shoal.data.packing import DYNAMIC
from shoal.devices.hardware import stores_attention_scores

if TYPE_CHECKING:
    from shoal.core.plan import Plan
    from shoal.job import Job

LONGEST_ROW = 2048
"""The most positions that several samples are joined to. Longer rows are no faster, and their masks are large."""
SPREAD = 1 / 3
"""The assumed standard deviation of the records' lengths, over their mean. It is that of GSM8K."""
UNUSED = 1 / 6
"""The positions that a full row leaves unused, over the mean length of a record."""


def has_fused_attention(kind: str) -> bool:
    """Whether this is a kind of GPU whose attention stores no scores, so that memory grows with the tokens alone."""
    return kind != "cpu" and not stores_attention_scores(kind)


def row_of_samples(samples: int, sequence: int, *, fused: bool) -> int:
    """The positions of a row that takes no more memory than this many samples of `sequence` positions."""
    return samples * sequence if fused else math.isqrt(samples * sequence**2)


def longest_row(model: Any, sequence: int) -> int:
    """The most positions that a row of `model` may have, whatever the memory."""
    return max(sequence, min(LONGEST_ROW, configured(model, "max_position_embeddings")))


def configured(model: Any, name: str) -> int:
    """A size in the configuration of a language model; 0 if it has none of this name."""
    config = getattr(model, "config", None)
    if config is not None and hasattr(config, "get_text_config"):
        config = config.get_text_config()
    value = getattr(config, name, 0)
    return value if isinstance(value, int) and value > 0 else 0


def passes_per_step(job: Job, plan: Plan, peer: str, kind: str, samples: float | None = None) -> float:
    """The expected number of micro-batches in a step of `peer`, each with a forward and a backward pass.

    Args:
        kind: of its device.
        samples: in the step; by default its share.
    """
    route = plan.route_of(peer)
    samples = route.share if samples is None else samples
    micro = plan.micro or job.batch.micro
    by_count = float(math.ceil(samples / micro))
    if job.data.pack != DYNAMIC or plan.runs_operator_graph or not samples:
        return by_count
    sequence = job.data.sequence
    fused = has_fused_attention(kind) and len(route.devices) == 1 and job.batch.drop_after is None
    planned = route.segments[0].row_tokens
    row = planned or max(sequence, min(LONGEST_ROW, row_of_samples(micro, sequence, fused=fused)))
    by_length = _expected_rows(samples, plan.tokens_per_sample, sequence, row)
    return by_length if planned or fused else max(by_count, by_length)


def _expected_rows(samples: float, mean: int, sequence: int, row: int) -> float:
    """The sum, over k, of the probability that a step's tokens exceed k rows."""
    most = math.ceil(samples / (row // sequence))
    deviation = min(SPREAD * mean, sequence - mean)
    if deviation <= 0:
        return float(most)
    tokens = NormalDist(samples * mean, deviation * math.sqrt(samples))
    filled = row - UNUSED * mean
    return 1.0 + math.fsum(1.0 - tokens.cdf(k * filled) for k in range(1, most))
