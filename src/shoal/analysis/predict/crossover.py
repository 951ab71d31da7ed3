"""Find by formula where gossip starts to beat all-reduce as the links between islands get slower."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from shoal.analysis.predict.choices import Choice, Wanted, choices, plan_of, shape_of
from shoal.analysis.predict.formula import REDUCES, formula
from shoal.analysis.predict.workload import Workload
from shoal.cluster import Cluster, Link
from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.job import Job
from shoal.simulation.jobs.simulate import jitter
from shoal.simulation.jobs.steady_state import measured_steps
from shoal.utils.progress import Tell
from shoal.utils.units import show_bandwidth, show_latency

BANDWIDTHS = tuple(bits / 8 for bits in (10e6, 30e6, 100e6, 300e6, 1e9, 3e9, 10e9))
LATENCIES = (0.1e-3, 1e-3, 5e-3, 20e-3, 80e-3)
"""The bandwidths (bytes/s) and one-way latencies (s) to try."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """`gain` is the better all-reduce's step time over the best gossip's; `sharp` means both formulas are tight."""

    latency_s: float
    bandwidth_bytes_per_s: float
    gain: float
    over: Choice
    best: Choice
    sharp: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Crossover:
    """`cells` ordered by latency, then bandwidth. `varied` describes which links were changed."""

    cells: Sequence[Cell]
    varied: str

    def to_json(self) -> dict[str, Any]:
        return {
            "varied": self.varied,
            "source": "formula",
            "cells": [
                {
                    "latency_s": cell.latency_s,
                    "bandwidth_bytes_per_s": cell.bandwidth_bytes_per_s,
                    "gain": cell.gain,
                    "over": cell.over.mixing,
                    "mixing": cell.best.mixing,
                    "topology": cell.best.topology,
                    "sharp": cell.sharp,
                }
                for cell in self.cells
            ],
        }


def crossover(job: Job, cluster: Cluster, plan: Plan, *, progress: Tell = lambda done, total, what: None) -> Crossover:
    """Compare both all-reduces with gossip on `cluster`, for a grid of links between its islands.

    With a single island, the links between hosts are varied. Host bandwidth limits are raised to match faster links.

    Args:
        progress: called with (cells done, total, the next cell).

    Raises:
        UserError: all devices are on one host.
    """
    if len(cluster.hosts) < 2:
        raise UserError("no links to vary: all devices are on one host", key="--chart", hint="leave it out")
    known = list(_known(job, cluster, plan))
    if not known:
        raise UserError("no decentralised algorithm to compare with", key="--chart", hint="leave it out")
    cells, central = [], [Choice(mixing=name) for name in REDUCES]
    compared = [*((choice, plan_of(job, cluster, plan, choice)) for choice in central), *known]
    for latency in LATENCIES:
        for bandwidth in BANDWIDTHS:
            next_one = f"{show_latency(latency)}, {show_bandwidth(bandwidth)}"
            progress(len(cells), len(LATENCIES) * len(BANDWIDTHS), next_one)
            there = relinked(cluster, latency, bandwidth)
            work = Workload.of(job, there, plan)
            made = {}
            for choice, planned in compared:
                steps, warmup = measured_steps(choice.job(job), planned)
                shape, noise = shape_of(planned), jitter(job)
                made[choice] = formula(work, choice.mixing, shape, steps=steps, warmup=warmup, jitter=noise)
            over = min(central, key=lambda choice: made[choice].step_s)
            best = min((choice for choice, _ in known), key=lambda choice: made[choice].step_s)
            cells.append(
                Cell(
                    latency_s=latency,
                    bandwidth_bytes_per_s=bandwidth,
                    gain=made[over].step_s / made[best].step_s,
                    over=over,
                    best=best,
                    sharp=made[over].sharp and made[best].sharp,
                )
            )
    varied = "links between islands" if len(cluster.islands) > 1 else "links between hosts"
    return Crossover(cells=cells, varied=varied)


def _known(job: Job, cluster: Cluster, plan: Plan) -> Iterator[tuple[Choice, Plan]]:
    """The gossip choices that have a formula, with their plans."""
    for choice in choices(job, Wanted(mixings=["gossip"])):
        if choice.plain:
            with suppress(UserError):
                yield choice, plan_of(job, cluster, plan, choice)


def relinked(cluster: Cluster, latency_s: float, bandwidth_bytes_per_s: float) -> Cluster:
    """`cluster` with this latency and bandwidth between islands, or between hosts where there is one island."""
    hosts = {
        name: replace(
            host,
            up_bytes_per_s=max(host.up_bytes_per_s, bandwidth_bytes_per_s),
            down_bytes_per_s=max(host.down_bytes_per_s, bandwidth_bytes_per_s),
        )
        for name, host in cluster.hosts.items()
    }
    return replace(cluster, hosts=hosts, links=_Relinked(cluster, latency_s, bandwidth_bytes_per_s))


class _Relinked(Mapping[tuple[str, str], Link]):
    def __init__(self, cluster: Cluster, latency_s: float, bandwidth_bytes_per_s: float) -> None:
        self._cluster, self._latency, self._bandwidth = cluster, latency_s, bandwidth_bytes_per_s
        self._made: dict[tuple[str, str], Link] = {}

    def __getitem__(self, pair: tuple[str, str]) -> Link:
        if pair not in self._made:
            self._made[pair] = self._make(pair)
        return self._made[pair]

    def _make(self, pair: tuple[str, str]) -> Link:
        link, hosts = self._cluster.links[pair], self._cluster.hosts
        here, there = (hosts[name].island for name in pair)
        if pair[0] == pair[1] or (here == there and len(self._cluster.islands) > 1):
            return link
        return replace(link, latency_s=self._latency, bandwidth_bytes_per_s=self._bandwidth)

    def __iter__(self) -> Iterator[tuple[str, str]]:
        return iter(self._cluster.links)

    def __len__(self) -> int:
        return len(self._cluster.links)
