"""How busy a club's cards are in `shoal pretrain --size 560M`, in a timing simulation: the load does not matter.

    python benchmarks/pretraining_club.py                   sixteen RTX 4090s; about three minutes of one core
    python benchmarks/pretraining_club.py --members 8 --card 3060 --notes
    python benchmarks/pretraining_club.py --members 30 --decision    only the CPU time of one decision

The job and its plan are those of `shoal worth --size 560M`. The host begins alone with the whole corpus, and all
friends arrive at once. The workers' own code runs with its defaults, and chooses its method. Uplinks carry 20 Mbit/s,
and are charged for the model, shards, deltas, headers and heartbeats. Devices are charged for the optimizer, the codec
and the owners' outer step. Starting a process, tokenising, evaluations and checkpoints take no time.

*Computing* is the share of all members' time that goes into forward and backward passes, over `ROUNDS` periods after
the last member has begun to train. The script fails below `LEAST_COMPUTING`, or if that member begins after
`LATEST_START_S`.

Result with `--members 4`: all RTX 4090s train after 15 minutes, and compute for 96.2 % of the time, at a period of 7.

With `--decision`, the members have the `MIXED_SPEEDS` of the card in turn. One decision for thirty takes 0.4 s of CPU.
"""

from __future__ import annotations

import argparse
import gc
import math
import sys
import time
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle
from typing import Any

from shoal.analysis.predict.worth import Homes
from shoal.cluster.cards import device_names, named_card
from shoal.core import resolution
from shoal.core.world import Peer, Work, World
from shoal.data.shards import Index
from shoal.elastic.replicas.member_state import MemberState
from shoal.elastic.replicas.rules import ReplicaRules
from shoal.elastic.reports import Compute, MemberLinks, MemberReport
from shoal.job import Job
from shoal.preparation.arrangement import Arrangement
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining import scaling
from shoal.preparation.pretraining.settings import recipe_for, stand_in
from shoal.runtime.worker import Report, work
from shoal.simulation.virtual.faults import Arrive
from shoal.simulation.virtual.shard_cache import VirtualShardCache
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.speed import Seconds
from shoal.simulation.virtual.wire import Wire
from shoal.utils.files import Source
from shoal.utils.text import clock, size
from shoal.worlds.settings import WorldSettings

PARAMETERS = 560e6
UPLINK_BYTES_PER_S = 2.5e6
BLOCK_TOKENS = 12.6e6
"""Of 24 shards with 2 MiB of text each, which a corpus of this size gets."""
MIXED_SPEEDS = (1.0, 0.5, 0.7, 0.25)
LATENCY_S = 0.02
ARRIVAL_S = 5.0
POLL_S = 5.0
ROUNDS = 4
LEAST_COMPUTING = 0.9
LATEST_START_S = 45 * 60
LONGEST_S = 2 * LATEST_START_S


class _Enough(Exception):
    """Ends the simulation."""


@dataclass
class Observer:
    """Follows a run until all members have trained together for `ROUNDS` periods.

    Args:
        computations: the start, the seconds and the kind of each, at all members.
        started_s: the time of the first step in which every member had samples.
    """

    members: int
    wire: Wire
    computations: list[tuple[float, float, str]] = field(default_factory=list)
    choice: dict[str, Any] = field(default_factory=dict)
    started_s: float = math.inf
    ended_s: float = math.inf

    def paced(self, seconds: Seconds) -> Seconds:
        def counted(computation: Work, start: float) -> float:
            duration = seconds(computation, start)
            self.computations.append((start, duration, "passes" if computation.passes else computation.label))
            return duration

        return counted

    async def watch(self, world: World, simulation: Simulation) -> None:
        events = simulation.traces[world.me].events
        while world.now() < LONGEST_S and not self._has_enough(events):
            await world.sleep(POLL_S)
        raise _Enough

    def _has_enough(self, events: list[Any]) -> bool:
        choices = [event for event in events if event.kind == "synchronisation"]
        complete = [each for each in choices if sum(map(bool, each.fields["shares"].values())) == self.members]
        if not complete:
            return False
        self.started_s = complete[0].at
        self.choice = complete[-1].fields
        ends = [event.at for event in events if event.kind == "step" and event.at > complete[-1].at]
        self.ended_s = max(ends, default=math.inf)
        return len(ends) >= ROUNDS * self.choice["mixing"].get("period", 1)

    def shares_of_time(self) -> dict[str, float]:
        """Kind of computation → its share of all members' time, since all train."""
        shares = defaultdict[str, float](float)
        for start, duration, kind in self.computations:
            within_s = min(start + duration, self.ended_s) - max(start, self.started_s)
            shares[kind] += max(0.0, within_s) / (self.ended_s - self.started_s) / self.members
        return shares


def corpus_of(job: Job) -> Index:
    sequence = job.data.sequence
    windows = round(BLOCK_TOKENS / sequence)
    return Index.synthetic(
        blocks=math.ceil(job.run.steps * job.batch.size / windows), windows=windows, sequence=sequence
    )


def hosted_on(card_name: str, overrides: list[str]) -> tuple[Homes, Arrangement]:
    given = Draft(Source.parse('name = "pretrain"', file="", overrides=overrides))
    card = named_card(card_name, key="--card")
    with resolution.resolving():
        homes = Homes(stand_in(given, recipe_for(given, scaling.shape_for(PARAMETERS))), UPLINK_BYTES_PER_S)
        hosted = homes.alone(card, homes.job.model.adapt.frozen)
    if hosted is None:
        sys.exit(f"the model does not fit an {card.name}")
    return homes, hosted


def decision_s(members: int, hosted: Arrangement) -> float:
    """The CPU time of the first decision."""
    peers = device_names(members)
    reports = {
        peer: MemberReport(
            held=MemberState(met=(0,) * len(hosted.plan.blocks)),
            compute=Compute(machine=peer, speed=share * hosted.replicas[0].speed, micro=hosted.job.batch.micro),
            links=MemberLinks(near={other: (LATENCY_S, UPLINK_BYTES_PER_S) for other in peers if other != peer}),
        )
        for peer, share in zip(sorted(peers), cycle(MIXED_SPEEDS))
    }
    gc.collect()  # of the planner's objects
    began = time.process_time()
    ReplicaRules(hosted.job, hosted.plan).choose(reports, None)
    return time.process_time() - began


def simulate(members: int, card_name: str, overrides: list[str], *, shows_notes: bool) -> Observer:
    homes, hosted = hosted_on(card_name, overrides)
    job = hosted.job
    cluster = homes.cluster([named_card(card_name, key="--card")] * members)
    host, *friends = device_names(members)
    index = corpus_of(job)
    observer = Observer(members, Wire(job.run.peer_deadline))
    simulation = Simulation(
        cluster,
        WorldSettings.of(job),
        numeric=False,
        open=True,
        faults=[Arrive(friend, ARRIVAL_S) for friend in friends],
        span_limit=0,
        paces=dict.fromkeys(cluster.peers, observer.paced),
        wire=observer.wire,
    )

    def tell(world: World, report: Report) -> None:
        if shows_notes and world.me == host and report.kind == "note":
            print(f"{clock(world.now()):>9}  {report.fields['text']}", flush=True)

    async def program(world: World) -> None:
        me: Peer = world.me
        if me == host:
            world.spawn(observer.watch(world, simulation), "observer")
        shards = VirtualShardCache(index, is_origin=me == host)
        await work(
            world, job, hosted.plan, tell=partial(tell, world), shards=shards, local_workers=(me,), is_host=me == host
        )

    with suppress(_Enough):
        simulation.run(program, peers=[host])
    return observer


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, default=16)
    parser.add_argument("--card", default="4090")
    parser.add_argument("--set", action="append", default=[], help="a key of the job, as KEY=VALUE")
    parser.add_argument("--notes", action="store_true", help="show the host's notes")
    parser.add_argument("--decision", action="store_true", help="only time one decision for mixed cards")
    options = parser.parse_args()
    if options.decision:
        _, hosted = hosted_on(options.card, options.set)
        print(f"one decision for {options.members} members takes {decision_s(options.members, hosted):.2f} s of CPU")
        return
    run = simulate(options.members, options.card, options.set, shows_notes=options.notes)
    if math.isinf(run.ended_s):
        sys.exit(f"not all members trained within {clock(LONGEST_S)}")
    shares = run.shares_of_time()
    print(f"all {options.members} train after {clock(run.started_s)}")
    print(f"{sum(run.choice['shares'].values())} samples per step, with {run.choice['mixing']}")
    largest = sorted(shares, key=shares.__getitem__, reverse=True)[:5]
    print("time:", ", ".join(f"{kind} {shares[kind]:.1%}" for kind in largest))
    uploads = sum(run.wire.uploads.values(), Counter[str]())
    print("uploads:", ", ".join(f"{kind} {size(nbytes)}" for kind, nbytes in uploads.most_common(5)))
    if shares["passes"] < LEAST_COMPUTING or run.started_s > LATEST_START_S:
        sys.exit(f"wanted: computing for {LEAST_COMPUTING:.0%} of the time, after at most {clock(LATEST_START_S)}")


if __name__ == "__main__":
    main()
