"""The rule that suits the optimizers to a group which streams deltas.

The job's learning rate is that of one machine. An adaptive optimizer divides by the gradient's magnitude, which has
more noise on a member's b samples than on the group's B. The mean of the members' steps is therefore too short by

    gain = √(1/3 + 2/3 B / b)

Two machines make up for it with their inner rate. In a larger group that would let the members drift apart, so outer
momentum m supplies a factor 1 / (1 - m), its *memory* in rounds, and the inner rate supplies the rest:

    memory     = gain / min(1, √(DRIFT_STEPS / period)),   but at most √rounds and LONGEST_MEMORY
    inner rate = the job's × min(2, gain / attained memory)

Momentum begins at zero, so a run of a few rounds attains only about 0.87 of its memory on average.

Under outer momentum the inner optimizer forgets sooner, since the delays of two averages add up. With the
orthogonalised outer step, `inner_options` and `vector_lr_factor` also suit the rest of it to a member's part of the
batch.

The constants are tuned on the loss of groups that train a miniature of 0.1 M parameters, in plain torch. Those for Muon
had eight members and a period of 16. `benchmarks/all_weights_groups.py` confirms them with the workers' own code.

Under Muon these gained nothing beyond a run's noise of 0.008: a gain for the embedding's delta, another lead or
warm-up, a higher rate or less momentum at the start, dropping what the members' signs miss, and steering the noise of
an update away from its largest directions. Orthogonalising the embedding, or the update after its momentum, cost about
0.02, and so did more momentum at the end. Against signs without a residual in the tiles, exact updates gained 0.05,
exact deltas 0.035, and a delay of one step 0.02 (two seeds each).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import inf, sqrt
from typing import Any

from torch.optim import SGD, Optimizer

ADAPTIVE_OPTIMIZERS = ("adam", "adamw", "accum-adam", "accum-adamw", "muon")
DECOUPLED_OPTIMIZERS = ("adamw", "accum-adamw", "muon")
"""Those whose weight decay is not part of the gradient."""
NOISE_SHARE = 2 / 3
"""Of the second moment of a whole batch's gradient. With this value two members and a period of 1 reach one machine's
loss, and not a lower one, so the gain only makes up for their smaller batches."""
LARGEST_LR_FACTOR = 2.0
"""A higher rate is too high for parameters whose gradient has little noise."""
SMALLEST_GROUP = 3
"""The fewest machines that use outer momentum, two hops, or more than the job's batch."""
DRIFT_STEPS = 5
"""Members drift apart with the root of their period. They may drift as far as in these steps at the job's rate."""
LONGEST_MEMORY = 10.0
MOST_STRIDE = 16
"""The most of the job's steps that a group takes at once."""
INNER_BETA = 0.5
INNER_MUON_MOMENTUM = 0.8
INNER_HEAD_FACTOR = 1.2
"""Beside Muon, the head gets a little more of the inner rate, and less of the outer gain."""
UNDECAYED = 0.2
"""The share of the schedule's decay that Muon's members leave out. Their mean has removed that much noise already."""
HIGHEST_SECOND_BETA = 0.999
DECAY_AMPLIFICATION = 2.5
MUON_DECAY_AMPLIFICATION = 5.0
"""The factor by which the outer step amplifies weight decay, for AdamW and for Muon, whose gain is larger."""


def is_adaptive_optimizer(optimizer: str | Optimizer) -> bool:
    """Whether a job's optimizer of this name, or a script's own, normalises the gradient, and so its noise.

    Scripts take theirs from many libraries, in which nearly all but SGD do.
    """
    return optimizer in ADAPTIVE_OPTIMIZERS if isinstance(optimizer, str) else not isinstance(optimizer, SGD)


def follows_rule(optimizer: str | Optimizer, *, is_private: bool) -> bool:
    """Whether a group with this `optimizer` may use outer momentum and a larger batch.

    Both assume that the members' gradients differ only by noise, which does not hold for private data.
    """
    return is_adaptive_optimizer(optimizer) and not is_private


def gain(parts: float) -> float:
    """How much shorter an adaptive optimizer's step is on one of so many equal `parts` of a batch."""
    return sqrt(1 + NOISE_SHARE * (parts - 1))


def effective_members(shares: Collection[float]) -> float:
    """The number of equal members among which a sample would on average be in as large a share."""
    return sum(shares) ** 2 / sum(share * share for share in shares)


def outer_momentum(*, members: int, period: int, rounds: float) -> float:
    """For a group of so many `members`, in a run with so many `rounds` of `period` local steps.

    Their shares do not matter: over the samples of a batch, the root mean square of the members' gains is always that
    of equal shares.
    """
    memory = gain(members) * max(1.0, sqrt(period / DRIFT_STEPS))
    return round(1 - 1 / max(1.0, min(memory, sqrt(rounds), LONGEST_MEMORY)), 2)


def attained_memory(momentum: float, rounds: float) -> float:
    """The mean factor by which Nesterov `momentum` lengthens a steady update, over its first `rounds`."""
    rounds = max(1.0, rounds)
    memory = 1 / (1 - momentum)
    return memory * (1 - momentum**2 * (1 - momentum**rounds) * memory / rounds)


def lr_factor(share: int, batch: int, momentum: float = 0.0, rounds: float = inf) -> float:
    """The multiple of the job's learning rate for a member with a `share` of the group's `batch`."""
    return min(LARGEST_LR_FACTOR, gain(batch / max(1, share)) / attained_memory(momentum, rounds))


def vector_lr_factor(options: Mapping[str, Any], parts: float) -> float:
    """The further factor for the rate of norms and biases, for a member with one of so many `parts` of the batch.

    Beside Muon's matrices, they overshoot with the `gain`.
    """
    return 1 / gain(parts) if _is_muon(options) else 1.0


def inner_rate(options: Mapping[str, Any], scheduled: float, highest: float) -> float:
    """The rate after the warm-up, under outer momentum, where one machine has the `scheduled` one."""
    return scheduled + UNDECAYED * (highest - scheduled) if _is_muon(options) else scheduled


def inner_options(options: Mapping[str, Any], momentum: float, parts: float = 1) -> dict[str, Any]:
    """Those of an adaptive optimizer's `options` that depend on the group, with their values for a member that has one
    of so many `parts` of the batch, under this outer `momentum`.

    The second moment averages as many samples as on one machine. Weight decay has no noise, so neither the `gain` that
    makes up for noise nor orthogonalisation may lengthen it. An embedding's raised rate loses that gain too, or the
    members would drift apart. What Muon leaves to AdamW gets only the outer momentum.
    """
    first, second = options["betas"]
    if _is_muon(options) and parts > 1:
        first = 0.0
    second = max(second, min(second ** (1 / parts), HIGHEST_SECOND_BETA))
    changed: dict[str, Any] = {"betas": (min(first, INNER_BETA) if momentum else first, second)}
    if _is_muon(options):
        changed["momentum"] = min(options["momentum"], INNER_MUON_MOMENTUM) if momentum else options["momentum"]
    if "weight_decay" in options:
        amplification = MUON_DECAY_AMPLIFICATION if _is_muon(options) else DECAY_AMPLIFICATION
        changed["weight_decay"] = options["weight_decay"] / (amplification * gain(parts) if parts > 1 else 1)
    if (factor := options.get("head_factor")) is not None:
        changed["head_factor"] = factor * (INNER_HEAD_FACTOR if parts > 1 else 1)
    if (factor := options.get("embedding_factor")) is not None:
        changed["embedding_factor"] = max(min(factor, 1.0), factor / gain(parts))
    return changed


def _is_muon(options: Mapping[str, Any]) -> bool:
    return "momentum" in options
