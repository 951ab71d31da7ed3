"""Marks the bucket of a tied embedding in a data-parallel plan, whose output head has the first gradient of a pass."""

from __future__ import annotations

from dataclasses import replace

from shoal.core.loading import LoadedJob
from shoal.core.plan import BlockSpec, Plan, TiedHead
from shoal.core.state.layout import FORWARD_SHARE
from shoal.core.state.lookups import tied_embedding

LEAST_WORDS_PER_ROW = 8
"""A pass with more tokens than that may look up much of the vocabulary, so nothing is gained."""


def with_tied_head(plan: Plan, loaded: LoadedJob, micro: int) -> Plan:
    """`plan`, with `BlockSpec.head` set if the model has a large tied embedding in a bucket of its own."""
    embedding = tied_embedding(loaded.model)
    rows = max([micro * loaded.corpus.tokens_per_sample, *plan.planned_rows])
    if embedding is None or plan.experts is not None or embedding.num_embeddings < LEAST_WORDS_PER_ROW * rows:
        return plan
    name = next(name for name, parameter in loaded.model.named_parameters() if parameter is embedding.weight)
    table = next((block for block in plan.blocks if [piece.name for piece in block.slices] == [name]), None)
    if table is None:
        return plan
    total = sum(piece.numel for block in plan.blocks for piece in block.slices)
    head_share = (1.0 - FORWARD_SHARE) * table.slices[0].numel / total

    def timed(block: BlockSpec) -> BlockSpec:
        if block is table:
            return replace(block, head=TiedHead(ready=FORWARD_SHARE + head_share, rows=rows))
        return replace(block, ready=min(table.ready, block.ready + head_share)) if block.ready < table.ready else block

    return replace(plan, blocks=tuple(map(timed, plan.blocks)))
