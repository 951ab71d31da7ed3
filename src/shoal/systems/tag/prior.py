"""TAG's prior over the placements of the next group of layers: a graph network with trained weights.

The graph has a node for each group and each machine. Edges join neighbouring groups, linked machines, and each group to
the machines that it is placed on so far. All features are ratios, so the network applies to models and clusters of any
size. ``benchmarks/claims/learn.py tag`` trains it on random problems.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from safetensors.numpy import load_file

WEIGHTS = Path(__file__).with_name("tag_prior.safetensors")
ROUNDS = 2
UNIFORM_SHARE = 0.2
"""This share of the probability is spread evenly, so that the search can overrule the network."""
Array = Any
"""A NumPy array, or a tensor in training."""


class SearchGraph(NamedTuple):
    """A state of the search, with G groups, M machines and A actions.

    Args:
        groups, machines, actions: a row of features for each.
        chain: [G, G], the cost of a cut between neighbouring groups.
        links: [M, M], relative bandwidths.
        placed: [G, M], each machine's share of each group.
        next: [G], one for the group that is to be placed.
        members: [A, M], each machine's share of each action.
    """

    groups: Array
    machines: Array
    actions: Array
    chain: Array
    links: Array
    placed: Array
    next: Array
    members: Array


def logits(graph: SearchGraph, weights: Mapping[str, Array]) -> Array:
    """The logit of each action."""
    groups = _relu(graph.groups @ weights["groups"])
    machines = _relu(graph.machines @ weights["machines"])
    for _ in range(ROUNDS):
        to_groups = graph.chain @ groups @ weights["chain"] + graph.placed @ machines @ weights["placed_on"]
        to_machines = graph.links @ machines @ weights["links"] + graph.placed.T @ groups @ weights["holds"]
        groups = _relu(groups @ weights["own_group"] + to_groups)
        machines = _relu(machines @ weights["own_machine"] + to_machines)
    context = graph.members @ machines @ weights["members"] + graph.next @ groups @ weights["next"]
    return _relu(graph.actions @ weights["actions"] + context) @ weights["out"] + graph.actions @ weights["direct"]


def prior(graph: SearchGraph) -> np.ndarray:
    """The probability of each action."""
    values = logits(graph, _weights())
    odds = np.exp(values - values.max())
    return ((1 - UNIFORM_SHARE) * odds / odds.sum() + UNIFORM_SHARE / len(odds)).round(6)  # the same on every processor


def _relu(x: Array) -> Array:
    return x.clip(0)


@cache
def _weights() -> dict[str, np.ndarray]:
    return {name: weight.astype(float) for name, weight in load_file(WEIGHTS).items()}
