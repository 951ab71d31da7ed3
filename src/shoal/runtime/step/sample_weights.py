"""Weights samples equally across unequal shares by scaling each worker's learning rate.

Summed gradients are already weighted by their samples. When each worker steps with its own mean gradient and parameters
are averaged, however, all n workers count equally. Worker i, with b_i of B samples, therefore uses the learning rate
``lr b_i n / B``, and the workers' mean moves by

    sum_i (b_i / B) d_i,     d_i: the step of worker i at the job's own learning rate

For plain SGD that is the step with the mean gradient over all samples. The learning rate is scaled, not the gradient,
because Adam is invariant to a gradient's scale, and its moments would mix two scales whenever shares change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from shoal.mixing import Traits


def step_length(traits: Traits, shares: Mapping[str, int], me: str, island: Mapping[str, int] | None = None) -> float:
    """``b_i n / B``, by which worker `me` multiplies its learning rate; exactly 1.0 for equal shares.

    Args:
        shares: samples per step of each worker or pipeline replica; parameter servers have none.
        island: each worker's island; if islands are averaged, n and b_i refer to islands.
    """
    if traits.replicas_equal or traits.gradients or traits.owns_optimizer or not traits.agrees:
        return 1.0  # one common step, gradients that are already weighted, or independent models
    if traits.federated:
        return 1.0  # updates are weighted by the sizes of the training sets
    of = island if traits.islands and island is not None else {}
    samples = Counter[str | int]()
    for worker, share in shares.items():
        samples[of.get(worker, worker)] += share
    mixing = [share for share in samples.values() if share]
    return samples[of.get(me, me)] * len(mixing) / sum(mixing)
