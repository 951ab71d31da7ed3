"""The graph of `shoal.systems.tag.prior` for a state of TAG's search. None of its features needs an estimate."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from shoal.planners.costs.collectives import per_byte_s
from shoal.planners.search.local_search import Search
from shoal.systems.shared.pooled_stages import Pool
from shoal.systems.tag.prior import SearchGraph

Action = tuple[Pool, bool]
"""Devices, and whether a group is replicated on them."""
TINY = 1e-12


class Features:
    """Computes what is constant for one problem once.

    Args:
        groups: the layers of each group, in the order in which they are placed.
    """

    def __init__(
        self, search: Search, groups: Sequence[Sequence[int]], machines: Sequence[Pool], actions: Sequence[Action]
    ) -> None:
        estimator = search.estimator
        chain = estimator.chain
        batch = estimator.problem.batch
        self._groups = groups
        self._flops = np.array([batch * chain.total(chain.flops, group) for group in groups])
        self._trained = np.array([sum(chain.trained_bytes[k] for k in group) for group in groups], dtype=float)
        self._state = np.array([chain.kept(group).state for group in groups], dtype=float)
        self._copied = np.array([copied for _, copied in actions], dtype=float)
        self._speed = np.array([search.flops(pool) for pool, _ in actions])
        self._byte_s = self._copied * np.array([per_byte_s(estimator.wires, pool) for pool, _ in actions])
        room = estimator.memory.room
        self._room = np.array([(min if copied else sum)(map(room, pool)) for pool, copied in actions], dtype=float)
        inside = np.array([[machine[0] in pool for machine in machines] for pool, _ in actions], dtype=float)
        self._members = inside / inside.sum(1, keepdims=True)
        self._overlap = self._members @ inside.T

        speeds = np.array([search.flops(machine) for machine in machines])
        self._compute_s = self._flops.sum() / speeds.sum() + TINY
        rooms = np.array([sum(map(room, machine)) for machine in machines], dtype=float).clip(0)
        sync_s = np.array([per_byte_s(estimator.wires, machine) for machine in machines]) * self._trained.sum()
        self._machines = _columns(
            speeds / speeds.sum(),
            _squashed(rooms / (self._state.sum() + 1)),
            _squashed(sync_s / self._compute_s),
            np.log([len(machine) for machine in machines]),
        )
        rates = np.array([[estimator.wires.way(a[0], b[-1]).rate if a != b else 0 for b in machines] for a in machines])
        self._links = _squashed(rates.clip(0, 1e18) * self._compute_s / (self._trained.sum() + 1))
        slowest = min(rates[rates > 0], default=np.inf)
        cut_s = batch * np.add(*chain.cut_bytes(1)) / slowest
        self._chain = np.zeros((len(groups), len(groups)))
        follows = {group[0]: n for n, group in enumerate(groups)}
        for n, group in enumerate(groups):
            if (after := follows.get(group[-1] + 1)) is not None:
                self._chain[n, after] = self._chain[after, n] = 0.5 + _squashed(cut_s[group[-1] + 1] / self._compute_s)

    def graph(self, decided: Sequence[int], chosen: Sequence[int]) -> SearchGraph:
        """The graph after the actions `decided`, under which the layers have the actions `chosen`."""
        count = len(self._groups)
        upcoming = np.arange(count) == len(decided)
        current = np.zeros((count, len(self._copied)))
        if decided:
            current[range(count), [chosen[group[0]] for group in self._groups]] = 1.0
        affected = upcoming if decided else np.ones(count, dtype=bool)  # all groups follow the first decision
        groups = _columns(
            self._flops / (self._flops.sum() + TINY),
            self._trained / (self._trained.sum() + TINY),
            _squashed(self._state / (self._room.max() + 1)),
            np.arange(count) < len(decided),
            upcoming,
            current @ self._copied,
        )
        seconds = self._flops[affected].sum() / self._speed + self._trained[affected].sum() * self._byte_s + TINY
        neighbours = self._chain[len(decided)] @ current
        actions = _columns(
            np.log(seconds / seconds.min()),
            _squashed((seconds - seconds.min()) / self._compute_s),
            np.log(self._speed / self._speed.max()),
            self._state[affected].sum() > self._room,
            self._copied,
            np.full(len(seconds), not decided),
            current[0],
            current[len(decided)],
            neighbours,
            self._overlap @ neighbours,
            neighbours @ self._overlap,
        )
        return SearchGraph(
            groups=groups,
            machines=self._machines,
            actions=actions,
            chain=self._chain,
            links=self._links,
            placed=current @ self._members,
            next=upcoming.astype(float),
            members=self._members,
        )


def _columns(*columns: np.ndarray) -> np.ndarray:
    """These features as columns, and one of ones."""
    return np.column_stack([*columns, np.ones(len(columns[0]))])


def _squashed(ratio: np.ndarray) -> np.ndarray:
    """A ratio of any size, mapped to [0, 1]."""
    return 1 - 1 / (1 + np.maximum(ratio, 0))
