"""Streaming algorithms synchronise a model in fragments, so each worker needs at least one bucket per fragment. Small
models and LoRA adapters fill fewer buckets than that; their buckets are made smaller."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from shoal.core.plan import BlockSpec
from shoal.core.state.layout import block_bytes
from shoal.job import Job


def with_smaller_buckets(job: Job, blocks: Sequence[BlockSpec], mixing: Mapping[str, int]) -> Job | None:
    """`job` with a smaller bucket size; None if there are enough `blocks`, or none can be divided further.

    Args:
        mixing: parameter → the index of its synchronisation algorithm in `Job.by_mixing`.
    """
    held = defaultdict[tuple[int, str], list[BlockSpec]](list)
    for block in blocks:
        if block.slices[0].name in mixing:
            for owner in block.owners or ("everyone",):
                held[mixing[block.slices[0].name], owner].append(block)
    sizes = []
    for (index, _), own in held.items():
        wanted, divisible = _fragments(job.by_mixing[index]), [block for block in own if len(block.slices) > 1]
        if len(own) < wanted and divisible:
            sizes.append(min(sum(map(block_bytes, own)) // wanted, max(map(block_bytes, divisible)) // 2))
    if not sizes or job.mixing.bucket == 1:
        return None
    return job.model_copy(update={"mixing": job.mixing.model_copy(update={"bucket": max(1, min(sizes))})})


def _fragments(job: Job) -> int:
    """The number of fragments that the job's algorithm uses, itself or between islands."""
    between = job.mixing.extra.get("between")
    asked = (between if isinstance(between, dict) else job.mixing.extra).get("fragments")
    return asked if isinstance(asked, int) else 1
