"""Find pipelines that fit when memory is tight: a device order and cuts.

A beam search in the style of Held and Karp grows device sets one device at a time and records the layer prefixes that
each set can hold in some order. It keeps the `WIDTH` sets of each size that waste least memory, which is exhaustive up
to twelve devices. For more devices it only tries pipelines through nearly all of them, and may miss one that fits.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from shoal.planners.search.fences import Fences

MANY = 12
WIDTH, WIDTH_OF_MANY, LEFT_OUT = 1000, 300, 2

Set = frozenset[int]
"""Indices into the cluster's devices."""
Ends = np.ndarray
"""For each layer, whether a device set can hold exactly the layers before it."""


def squeezed(fences: Fences, share: int, micro: int) -> Iterator[tuple[tuple[str, ...], tuple[int, ...]]]:
    """Yield (device order, cuts ``[0, …, L]``) for at most one pipeline of each depth.

    The main memory that devices of one host share is ignored.
    """
    names = fences.problem.cluster.peers
    most = min(len(names), fences.chain.count)
    for depth in range(1 if len(names) <= MANY else most - LEFT_OUT, most + 1):
        found = _pipeline(fences, depth, share, micro)
        if found is not None:
            order, cuts = found
            yield tuple(names[k] for k in order), cuts


def _pipeline(fences: Fences, depth: int, share: int, micro: int) -> tuple[list[int], tuple[int, ...]] | None:
    room = [fences.estimator.memory.capacity(name) for name in fences.problem.cluster.peers]
    start = np.arange(fences.chain.count + 1) == 0
    sizes: list[dict[Set, Ends]] = [{frozenset(): start}]
    fits: list[list[np.ndarray]] = []
    for place in range(depth):
        held = np.where(fences.costs.impossible, np.inf, fences.held(place, depth, share, micro))
        fits.append([held <= most for most in room])
        grown: dict[Set, Ends] = {}
        for used, ends in sizes[-1].items():
            for device in range(len(room)):
                reached = np.any(fits[-1][device][ends], axis=0, keepdims=True)[0]
                if device not in used and reached.any():
                    key = used | {device}
                    grown[key] = grown[key] | reached if key in grown else reached
        sizes.append(_leading(grown, room, fences.costs.kept.state[0], WIDTH if len(room) <= MANY else WIDTH_OF_MANY))
    whole = sorted(sorted(used) for used, ends in sizes[-1].items() if ends[-1])
    return _back(sizes, fits, frozenset(whole[0])) if whole else None


def _leading(sets: Mapping[Set, Ends], room: Sequence[float], state: np.ndarray, count: int) -> dict[Set, Ends]:
    """The `count` sets with the least memory beyond the state of the longest prefix that they can hold."""

    def rank(used: Set) -> tuple[float, list[int]]:
        return sum(room[k] for k in used) - float(state[sets[used]][-1]), sorted(used)

    return {used: sets[used] for used in sorted(sets, key=rank)[:count]}


def _back(
    sizes: Sequence[Mapping[Set, Ends]], fits: Sequence[Sequence[np.ndarray]], used: Set
) -> tuple[list[int], tuple[int, ...]]:
    """Recover the device order and cuts by backtracking from the last stage."""
    order: list[int] = []
    cuts = [len(fits[0][0]) - 1]
    for place in range(len(fits) - 1, -1, -1):
        at, device = min(
            (int(at), device)
            for device in sorted(used)
            if used - {device} in sizes[place]
            for at in np.flatnonzero(sizes[place][used - {device}] & fits[place][device][:, cuts[-1]])
        )
        order.append(device)
        cuts.append(at)
        used = used - {device}
    return order[::-1], tuple(cuts[::-1])
