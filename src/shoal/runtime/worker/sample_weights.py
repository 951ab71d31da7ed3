"""Samples count alike, whoever computes them: a worker with more of them takes longer steps.

Where gradients are summed, each is weighted by its samples, and nothing is to do. Where every worker steps with its own
mean gradient and parameters are averaged, the n workers count alike in the average, however many samples they have. So
the learning rate of worker i, with b_i of B samples, is ``lr b_i n / B``, and the workers' mean moves by

    sum_i (b_i / B) d_i,     d_i: the step of worker i at the job's own learning rate

For plain SGD that is the step with the mean gradient over all samples. It is the rate and not the gradient that is
scaled, because Adam's steps do not depend on a gradient's scale, and its moments would be of two scales whenever shares
change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from shoal.mixing import Traits


def step_length(traits: Traits, shares: Mapping[str, int], me: str, island: Mapping[str, int] | None = None) -> float:
    """``b_i n / B``, by which worker `me` multiplies its learning rate; exactly 1.0 for equal shares.

    Args:
        shares: samples in a step of each worker, or route; servers have none.
        island: of each worker; where islands are what mixes, n and b_i are theirs.
    """
    if traits.replicas_equal or traits.gradients or traits.owns_optimizer or not traits.agrees:
        return 1.0  # one step for all; gradients that are weighted already; nobody to agree with
    of = island if traits.islands and island is not None else {}
    samples = Counter[str | int]()
    for worker, share in shares.items():
        samples[of.get(worker, worker)] += share
    mixing = [share for share in samples.values() if share]
    return samples[of.get(me, me)] * len(mixing) / sum(mixing)
