"""The experiment on routing around failures (GWTF); see claims.toml.

A GPT of twelve blocks and 1,024 numbers a position, cut into stages between data nodes, on twenty
machines. One-way delays and rates between places are those that the authors' scheduler has, where it has the pair;
others follow from the distance, as these do. In each step every relay is lost with the given probability, at a random
moment of the step; the next step has all of them again.

The greedy router is SWARM's way: whoever has computed a stage hands the micro-batch to the peer of the next one that
has least to do, and knows that exactly. On the way forward a lost peer is replaced by another one. On the way back, and
when a peer is lost whose gradients are needed, the micro-batch begins anew at its data node.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Coroutine, Sequence
from random import Random
from statistics import mean
from typing import Any

from comparisons import Figures
from rows import Row, job_of

from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.world import Payload, Peer, Tag, Work, World
from shoal.errors import PeerLost
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.step.compute import micro_batches
from shoal.runtime.step.stage_replicas import FlowPaths, crossing, pools
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.faults import Crash
from shoal.simulation.virtual.simulation import Simulation
from shoal.systems.gwtf.flow_log import StepLog
from shoal.systems.gwtf.flow_step import FlowStep
from shoal.systems.gwtf.flow_trainer import FlowTrainer

PLACES = {
    "australia": (-33.9, 151.2),
    "belgium": (50.4, 3.8),
    "netherlands": (53.4, 6.8),
    "iowa": (41.3, -95.9),
    "los-angeles": (34.1, -118.2),
    "oregon": (45.6, -121.2),
    "japan": (35.7, 139.7),
    "taiwan": (24.1, 120.5),
    "canada": (45.5, -73.6),
    "london": (51.5, -0.1),
}
KNOWN = {
    ("australia", "belgium"): (129.0, 0.0098),
    ("belgium", "netherlands"): (3.0, 0.2425),
    ("iowa", "los-angeles"): (23.4, 0.061),
    ("los-angeles", "oregon"): (12.4, 0.1185),
    ("japan", "taiwan"): (19.2, 0.0767),
    ("canada", "iowa"): (14.0, 0.0757),
    ("taiwan", "london"): (109.5, 0.0090),
}
"""One-way delay in ms, and GB/s."""
KM_PER_MS, RATE_TIMES_DELAY = 110.0, 1.2
CHURN = 0.2
STEPS = 8
SETTINGS = (
    "model.args={layers=12, width=1024, heads=16, sequence=512}",
    "data.sequence=512",
    "batch={size=48, micro=2}",
)


def world_map() -> Cluster:
    """Two machines in each place; 0.055 s a block and sample, forth and back."""
    text = '[defaults.within_island]\nlatency = "0.5 ms"\nbandwidth = "10 Gbps"\n'
    text += '[defaults.between_islands]\nlatency = "80 ms"\nbandwidth = "100 Mbps"\n'
    for place in PLACES:
        text += f'[[island]]\nname = "{place}"\n'
        for k in range(2):
            text += f'[[device]]\nname = "{place}-{k}"\nisland = "{place}"\nspeed = "750 GFLOP/s"\n'
            text += 'memory = "24 GiB"\nmemory_bandwidth = "1 TB/s"\n'
    names = list(PLACES)
    for n, a in enumerate(names):
        for b in names[n + 1 :]:
            delay, rate = KNOWN.get((a, b)) or KNOWN.get((b, a)) or guessed(a, b)
            text += (
                f'[[link]]\nfrom = "{a}"\nto = "{b}"\nlatency = "{delay:.1f} ms"\nbandwidth = "{8 * rate:.4f} Gbps"\n'
            )
    return clusters.parse(text)


def guessed(a: str, b: str) -> tuple[float, float]:
    (lat, lon), (other, far) = (tuple(map(math.radians, PLACES[place])) for place in (a, b))
    angle = math.sin(lat) * math.sin(other) + math.cos(lat) * math.cos(other) * math.cos(lon - far)
    delay = 6371 * math.acos(angle) / KM_PER_MS
    return delay, min(0.25, RATE_TIMES_DELAY / delay)


class Greedy:
    """One step with a greedy router; `load` and `dead` are known to all at once."""

    def __init__(self, job: Job, plan: Plan) -> None:
        self.job, self.plan, self.pools = job, plan, pools(plan)
        self.count = -(-job.batch.size // plan.micro)
        self.load: Counter[Peer] = Counter()
        self.back: set[tuple[int, int]] = set()  # micro-batches that are on their way back
        self.failed: set[tuple[int, int]] = set()
        self.ways: dict[tuple[int, int], set[Peer]] = {}
        self.dead: set[Peer] = set()
        self.left = self.count
        route = plan.routes[0]
        self.segments, self.last = route.segments, len(route.segments) - 1
        self.nbytes = [sum(edge.nbytes(plan.micro) for edge in edges) for edges in crossing(route)]
        self.over = asyncio.Event()

    async def __call__(self, world: World) -> float:
        beside: list[Any] = []

        def aside(coro: Coroutine[Any, Any, Any]) -> None:
            beside.append(world.spawn(coro, "greedy"))

        async def watch(peer: Peer) -> None:
            try:
                await world.recv(Tag("never"), source=peer, within=1e6)
            except PeerLost:
                self.dead.add(peer)

        async def serve() -> None:
            while True:
                message = await world.recv_any("forward", within=1e6)
                m, attempt, k = message.tag.part
                aside(self.carry(world, int(m), int(attempt), int(k), message.source))  # type: ignore[arg-type]

        aside(serve())
        if world.me in self.pools[0]:
            for peer in world.peers:
                if peer != world.me and peer not in self.pools[0]:
                    aside(watch(peer))
            mine = range(self.pools[0].index(world.me), self.count, len(self.pools[0]))
            room = asyncio.Semaphore(2 * (self.last + 1))
            for m in mine:
                aside(self.through(world, m, room))
        await self.over.wait()
        for task in beside:
            task.cancel()
        return world.now()

    async def through(self, world: World, m: int, room: asyncio.Semaphore) -> None:
        """Until all who computed something of it live."""
        attempt = 0
        async with room:
            while (m, attempt) not in self.ways or (m, attempt) in self.failed or self.ways[m, attempt] & self.dead:
                attempt += 1
                self.ways[m, attempt] = set()
                await self.carry(world, m, attempt, 0, world.me)
        self.left -= 1
        while self.left == 0 and not self.over.is_set():
            if not any(way & self.dead for way in self.now().values()):
                self.over.set()
                return
            again = [m for m, way in self.now().items() if way & self.dead]
            self.left += len(again)
            await asyncio.gather(*(self.through(world, m, room) for m in again))

    def now(self) -> dict[int, set[Peer]]:
        """The last way of each micro-batch."""
        return {m: self.ways[m, attempt] for m, attempt in sorted(self.ways)}

    async def carry(self, world: World, m: int, attempt: int, k: int, source: Peer) -> None:
        key = m, attempt
        self.ways[key].add(world.me)
        await self.compute(world, k, "F")
        if k < self.last and key not in self.failed:
            await self.hand_on(world, m, attempt, k)
        self.back.add(key)
        if key not in self.failed:
            await self.compute(world, k, "B")
        self.load[world.me] -= k not in (0, self.last)
        if k:
            try:
                await self.send(world, source, Tag("back", 0, (m, attempt, k)), self.nbytes[k - 1])
            except PeerLost:
                self.failed.add(key)

    async def hand_on(self, world: World, m: int, attempt: int, k: int) -> None:
        """To the next stage, and wait for the gradient."""
        while True:
            pool = [peer for peer in self.pools[k + 1] if peer not in self.dead]
            to = min(pool, key=lambda peer: (self.load[peer], peer))
            if k + 1 == self.last:
                to = self.pools[0][m % len(self.pools[0])]
            else:
                self.load[to] += 1
            try:
                if to == world.me:
                    return await self.carry(world, m, attempt, k + 1, world.me)
                await self.send(world, to, Tag("forward", 0, (m, attempt, k + 1)), self.nbytes[k])
                await world.recv(Tag("back", 0, (m, attempt, k + 1)), source=to, within=1e6)
                return None
            except PeerLost:
                self.dead.add(to)
                if (m, attempt) in self.back:
                    self.failed.add((m, attempt))
                    return None
                self.ways[m, attempt].discard(to)

    async def compute(self, world: World, k: int, kind: str) -> None:
        flops, touched = self.plan.work(self.segments[k]).cost(kind, self.plan.micro)
        await world.run(lambda: None, Work(kind, flops=flops, touched_bytes=touched))

    async def send(self, world: World, to: Peer, tag: Tag, nbytes: float) -> None:
        await world.send(to, tag, Payload((), int(nbytes)))


def found_flows(job: Job, cluster: Cluster, plan: Plan) -> tuple[tuple[Peer, ...], ...]:
    """Those that the protocol has found after some steps."""

    async def program(world: World) -> Sequence[tuple[Peer, ...]]:
        trainer = assemble(world, job, plan).trainer
        assert isinstance(trainer, FlowTrainer)
        for t in range(3):
            await trainer.step(t)
        return trainer.flows

    return tuple(Simulation(cluster, numeric=False).run(program, peers=plan.peers)[plan.peers[0]])


def step_with_flows(
    job: Job, cluster: Cluster, plan: Plan, flows: Sequence[tuple[Peer, ...]], faults: Sequence[Crash]
) -> float:
    micros = micro_batches(range(job.batch.size), plan.micro)
    ways = FlowPaths(tuple(flows[m % len(flows)] for m in range(len(micros))), pools(plan))

    async def program(world: World) -> float:
        trainer = assemble(world, job, plan).trainer
        assert isinstance(trainer, FlowTrainer)
        step = FlowStep(
            trainer.pipeline,
            StepLog(0, ways, micros),
            lambda key: None,
            rooms=trainer.rooms(len(micros)),
            records=nothing,
        )
        await step.compute()
        return world.now()

    results = Simulation(cluster, numeric=False, faults=faults).run(program, peers=plan.peers, return_exceptions=True)
    return max(result for result in results.values() if not isinstance(result, Exception))


async def nothing() -> None:
    """No flows are looked for."""


def greedy_step(job: Job, cluster: Cluster, plan: Plan, faults: Sequence[Crash]) -> float:
    greedy = Greedy(job, plan)
    results = Simulation(cluster, numeric=False, faults=faults).run(greedy, peers=plan.peers, return_exceptions=True)
    return max(result for result in results.values() if not isinstance(result, Exception))


def lost(plan: Plan, churn: float, seconds: float, seed: int) -> list[Crash]:
    """Relays that are lost in one step. One of each pool stays, and the leader, after whose loss all agree anew."""
    random, found = Random(seed), []
    for pool in pools(plan)[1:-1]:
        gone = [peer for peer in pool if random.random() < churn and peer != plan.peers[0]][: len(pool) - 1]
        found += [Crash(peer, at=random.uniform(0.0, seconds)) for peer in gone]
    return found


def gwtf() -> Figures:
    job = job_of(Row(mixing="").having(*SETTINGS).with_recipe("gwtf"))
    cluster = world_map()
    plan = planning.plan(job, cluster)
    flows = found_flows(job, cluster, plan)
    whole = step_with_flows(job, cluster, plan, flows, [])
    failures = [lost(plan, CHURN, whole, seed) for seed in range(STEPS)]
    with_flows = mean(step_with_flows(job, cluster, plan, flows, each) for each in failures)
    return {
        "time ÷ baseline's": with_flows / mean(greedy_step(job, cluster, plan, each) for each in failures),
        "the same without failures": whole / greedy_step(job, cluster, plan, []),
    }
