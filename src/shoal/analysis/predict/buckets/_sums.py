"""Search per-bucket sizes for an all-reduce, using the formula."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
import torch

from shoal.analysis.predict.buckets._backtrack import Space, State, search
from shoal.analysis.predict.buckets._groups import Groups
from shoal.analysis.predict.formula import reduced_s
from shoal.analysis.predict.traffic import TransferModel
from shoal.analysis.predict.workload import Part, Workload
from shoal.cluster import Cluster
from shoal.core.plan import BlockSpec, Plan
from shoal.core.state import Block
from shoal.core.world import Owners
from shoal.job import Job

COUNTS = (1, 2, 3, 4, 6, 8, 11, 16, 23, 32, 45)
"""The bucket counts that seed the search."""
TRIES = 150
FLOWS = 3000
"""The search evaluates `TRIES` bucketings, or `FLOWS` / workers if that is fewer. It takes a few seconds."""


class Sums:
    """The search for one job. `plan` has one bucket per parameter, as in `groups`."""

    def __init__(self, job: Job, cluster: Cluster, plan: Plan, groups: Groups) -> None:
        self._mixing = job.mixing.name
        self._seed = job.run.seed
        self._groups = groups
        self._roads = TransferModel(cluster)
        self._work = Workload.of(job, cluster, plan)
        self._owners = Owners(0, plan.peers, island=plan.island)
        self._each = plan.costs.update_bytes_per_element
        self._parts: dict[tuple[str, int], Part] = {}

    def estimated(self, bucket: int | Sequence[int]) -> float:
        """The step time by formula, plus message handling."""
        blocks = self._groups.blocks(bucket)
        return self._step_s(list(map(self._part, blocks))) + self._groups.handling(blocks)

    def searched(self, even: Sequence[int]) -> list[int]:
        """The best bucket sizes found.

        Args:
            even: uniform sizes that also seed the search.
        """
        begin = dict.fromkeys([*map(self._groups.begins, even), *self._chained()])
        best, _ = search(
            Space(self._groups.lines),
            begin,
            lambda begins: self.estimated(self._groups.sizes(begins)),
            tries=min(TRIES, FLOWS // len(self._work.peers)),
            rng=torch.Generator().manual_seed(self._seed),
        )
        return self._groups.sizes(best)

    def _chained(self) -> Iterator[State]:
        """The optimal bucketings for sequential all-reduces. Each count appears twice: with all lines cut at the same
        times, and with only the largest line cut."""
        lines = self._groups.lines
        singles = self._groups.singles
        parts = list(map(self._part, self._groups.blocks(sum(part.x_bytes for part in self._work.parts))))
        once, twice = (self._step_s(parts * times, idle=True) for times in (1, 2))
        second = (twice - once) / sum(part.x_bytes for part in self._work.parts)
        *before, last = max(self._work.micros.values(), key=sum)
        ready = [sum(before) + single.ready * last for single in singles]
        optimal = groupings(ready, [second * part.x_bytes for part in self._work.parts], max(COUNTS))
        largest = max(lines, key=lambda line: sum(self._work.parts[place].x_bytes for place in line))
        for cuts in (optimal[count - 1] for count in COUNTS if count <= len(optimal)):
            for cut in (lines, [largest]):
                yield self._groups.cut(cuts, cut)

    def _step_s(self, parts: Sequence[Part], *, idle: bool = False) -> float:
        """The step time with these buckets; if `idle`, without any compute."""
        micros = dict.fromkeys(self._work.peers, (0.0,)) if idle else self._work.micros
        return reduced_s(replace(self._work, parts=parts, micros=micros), self._mixing, self._roads)

    def _part(self, block: BlockSpec) -> Part:
        known = block.slices[0].name, len(block.slices)
        if known not in self._parts:
            shape = Block.shape_only(block, self._owners, update_bytes_per_element=self._each)
            self._parts[known] = Part.of(shape)
        return self._parts[known]


def groupings(ready: Sequence[float], seconds: Sequence[float], most: int) -> list[tuple[int, ...]]:
    """For 1, 2, … `most` buckets, the start indices (0 first) that free a sequential link soonest.

    All-reduces run one after another, each when its last gradient is ready and the link is free:

        free(k) = max(free(k-1), ready(k)) + seconds per byte x bytes(k)

    dPRO approaches the optimum by fusing neighbours when waiting costs less than a separate all-reduce, and splitting
    oversized tensors. Here dynamic programming finds it exactly for each number of buckets, since every prefix of an
    optimal bucketing is optimal.

    Source: Hu et al., "dPRO: A Generic Performance Diagnosis and Optimization Toolkit for Expediting Distributed DNN
    Training", MLSys 2022, whose theorems on tensor fusion are this model's.

    Args:
        ready: when each gradient is ready, ascending.
        seconds: how long each occupies the link.
    """
    m = len(ready)
    there = np.asarray(ready, dtype=np.float64)
    sent = np.concatenate(([0.0], np.cumsum(seconds)))
    free = np.full(m + 1, np.inf)  # free[j]: when the link has carried the first j gradients
    free[0] = 0.0
    begins = list[np.ndarray]()
    optimal = list[tuple[int, ...]]()
    for _ in range(min(most, m)):
        after = np.full(m + 1, np.inf)
        begin = np.zeros(m + 1, dtype=np.int64)
        for j in range(1, m + 1):
            ends = np.maximum(free[:j], there[j - 1]) + (sent[j] - sent[:j])
            begin[j] = j - 1 - int(np.argmin(ends[::-1]))  # ties go to the shortest last bucket
            after[j] = ends[begin[j]]
        free = after
        begins.append(begin)
        optimal.append(_traced(begins, m))
    return optimal


def _traced(begins: Sequence[np.ndarray], m: int) -> tuple[int, ...]:
    places = list[int]()
    j = m
    for begin in reversed(begins):
        j = int(begin[j])
        places.append(j)
    return tuple(reversed(places))
