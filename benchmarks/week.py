"""A week of `shoal pretrain --size 560M` in a club of thirty, in a timing simulation.

    python benchmarks/week.py                  both scenarios
    python benchmarks/week.py thirty --notes   with every arrival, departure and note
    python benchmarks/week.py thirty --days 1 --members 6

**The club.** Ten members each live at UTC+1, UTC-5 and UTC+9, with the `CARDS` in turn. On four days in five, a member
comes between 17:00 and 21:00 and stays for 3 to 8 hours. It leaves by Ctrl-C (60 %), a power cut (15 %) or a sleep
until its next visit (25 %). The host is such a member too, and no machine stays on. Links carry 20 Mbit/s up and
100 Mbit/s down, with a latency of 75 ms. All read the corpus of 100 B tokens from the Hub, which is not simulated.

**The run.** Model, batch and cards' times are those of `shoal worth --size 560M`. `--time` is the part of the week in
which somebody is present. The steps are planned by the product's rule for the `EXPECTED` cards, as many as are present
on average. The visits go on until the run ends. In the scenario `few`, only the host and two of its neighbours come.

**The simulation.** The workers' own code runs with its defaults. Every arrival, departure, meeting, transfer and wait
is simulated, and a decision takes the CPU time that it takes here. Results therefore vary a little.

* After twelve turns of an epoch in which nobody catches up, the last six are extrapolated. A skip ends with the next
  timed checkpoint, or three turns before the next change. At least one turn is simulated between two skips.
* A checkpoint has its step, lineage and other metadata but no tensors, and a member resumes from its last one. The
  product itself writes the other files of a run folder. Writing or reading one takes `SAVING_S`, and starting a process
  `STARTING_S`. Evaluations and the final model's hand-over are left out.
* To save events, the model has one bucket, passes without offloading are merged, and messages are not cut into frames.

**The figures.** A member *computes* during the forward and backward passes of the steps that it completes. It is
*needed* from its arrival until its process has ended, unless the run has set it aside because it would not help. The
run *trains* while any member takes steps, with the meetings in between, even if those steps are later lost. Steps are
*lost* if the final model does not descend from them, and *announced* if a user was shown a note that names the last.

The script fails if members compute for less than `LEAST_COMPUTING` of the time in which they are needed, if a step is
lost unannounced, if a member exits with an error, or if the run misses its time by more than `TIME_TOLERANCE`. With
`few`, the run must instead keep three quarters of its steps, take longer, and say so. The results are in
docs/benchmarks.md.
"""

from __future__ import annotations

import argparse
import math
import re
import sys
import tempfile
import time
import warnings
from collections import Counter
from dataclasses import replace
from itertools import cycle
from pathlib import Path

from shoal.analysis.predict.pretraining import Predicted
from shoal.analysis.predict.worth import Homes
from shoal.cluster import Cluster
from shoal.cluster.cards import Card, device_names, named_card
from shoal.cluster.cluster import Links
from shoal.core import resolution
from shoal.core.plan import BlockSpec, ParamSlice, Plan
from shoal.core.streaming import offloading_devices
from shoal.errors import Notice
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining import dial, scaling
from shoal.preparation.pretraining.settings import recipe_for, stand_in
from shoal.runtime.loop.settings import Timed
from shoal.utils.files import Source
from shoal.utils.text import clock

sys.path.append(str(Path(__file__).parents[1] / "tests"))

from elastic.weeks.accounts import Note, Use, computing_share  # pyright: ignore[reportMissingImports]
from elastic.weeks.playing import Club, Played, play  # pyright: ignore[reportMissingImports]
from elastic.weeks.visits import DAY_S, HOUR_S, attended_s, evenings  # pyright: ignore[reportMissingImports]

PARAMETERS = 560e6
CORPUS_TOKENS = 100e9
ZONES = (1, -5, 9)
CARDS = ("4090", "3090", "4080", "3060", "4090", "3090", "4070")
EXPECTED = CARDS[:6]
UPLINK_BYTES_PER_S = 2.5e6
DOWNLINK_BYTES_PER_S = 12.5e6
LATENCY_S = 0.075
STARTING_S = 30.0
SAVING_S = 7.5
"""Weights, momentum and agreed weights, at 1 GB/s."""
MERGED_PASS = 32
"""The samples of a pass on a card that takes them one by one."""
FEW = 3
MOST_WEEKS = 20
LEAST_COMPUTING = 0.85
TIME_TOLERANCE = 0.1
FEWEST_STEPS = 0.75


def with_one_bucket(plan: Plan) -> Plan:
    slices = [piece for block in plan.blocks for piece in block.slices]
    shape = (sum(math.prod(piece.shape) for piece in slices),)
    whole = ParamSlice(name="all", shape=shape, dtype="float32", update_flops=sum(each.update_flops for each in slices))
    block = BlockSpec(name="all", slices=(whole,), decay=True, ready=1.0)
    return replace(plan, blocks=(block,), sync=(replace(plan.sync[0], blocks=(block.name,)),))


def far_apart(cluster: Cluster) -> Cluster:
    assert isinstance(cluster.links, Links)
    hosts = {name: replace(host, down_bytes_per_s=DOWNLINK_BYTES_PER_S) for name, host in cluster.hosts.items()}
    rules = {name: replace(rule, latency_s=LATENCY_S) for name, rule in cluster.links.within_island.items()}
    return replace(cluster, hosts=hosts, links=replace(cluster.links, within_island=rules))


def club_of(members: int, days: int, seed: int) -> Club:
    peers = device_names(members)
    cards = {peer: named_card(name, key="card") for peer, name in zip(peers, cycle(CARDS))}
    visits = evenings(dict(zip(peers, cycle(ZONES))), MOST_WEEKS * days, seed)
    time_s = attended_s(visits, days * DAY_S)
    given = Draft(Source.parse('name = "pretrain"', file=""))
    recipe = recipe_for(given, scaling.shape_for(PARAMETERS))
    expected = [named_card(name, key="card") for name in EXPECTED[: max(2, members // 5)]]
    with resolution.resolving(), warnings.catch_warnings(action="ignore", category=Notice):
        recipe = dial.fit_steps_to_time(time_s, recipe, Predicted(expected, UPLINK_BYTES_PER_S)(given, recipe))
        homes = Homes(stand_in(given, recipe), UPLINK_BYTES_PER_S)
        alone = {card: homes.alone(card, homes.job.model.adapt.frozen) for card in cards.values()}

    def plan_for(card: Card) -> Plan:
        own = alone[card]
        assert own is not None
        plan = with_one_bucket(own.plan)
        return replace(plan, micro=own.job.batch.micro if plan.routes[0].segments[0].pages else MERGED_PASS)

    hosted = alone[cards[peers[0]]]
    assert hosted is not None
    plans = {peer: plan_for(card) for peer, card in cards.items()}
    most = int(scaling.MOST_PASSES * CORPUS_TOKENS / recipe.tokens_per_step)
    return Club(
        job=hosted.job,
        timed=Timed(seconds=time_s, planned=recipe.steps, most=most),
        cluster=far_apart(homes.cluster([*cards.values()])),
        plans=plans,
        offloading=[peer for peer, plan in plans.items() if offloading_devices(plan)],
        visits=visits,
        starting_s=STARTING_S,
        saving_s=SAVING_S,
    )


def with_few(club: Club) -> Club:
    neighbours = [*club.plans][:: len(ZONES)][:FEW]
    return replace(club, visits=[visit for visit in club.visits if visit.peer in neighbours])


def hours(seconds: float) -> str:
    return f"{seconds / HOUR_S:,.1f} h"


def show_note(note: Note) -> None:
    print(f"{clock(note.at):>10}  {note.peer:10} {note.text[:250]}", flush=True)


def show(club: Club, played: Played) -> None:
    total = played.total
    timed = club.timed
    needed_s = sum(total.values()) - total[Use.STANDBY]
    calendar_s = min(played.ended_s, club.visits[-1].stop)
    empty_s = calendar_s - attended_s(club.visits, calendar_s)
    print(f"  {played.steps:,} steps of {timed.planned:,} planned, in {calendar_s / DAY_S:.1f} days")
    print(f"  trained for {hours(played.training_s)}: {played.training_s / timed.seconds:.1%} of its time")
    print(
        f"  {played.changes} arrivals and departures; {hours(empty_s)} with nobody; {hours(needed_s)} of members needed"
    )
    for use in sorted({*Use} - {Use.STANDBY}, key=lambda use: -total[use]):
        print(f"    {total[use] / needed_s:7.2%}  {use.value}")
    with_standby = computing_share(total, with_standby=True)
    print(f"  a further {hours(total[Use.STANDBY])} {Use.STANDBY.value}; with them, computing is {with_standby:.1%}")
    print(f"  {played.kept_passes_s / total[Use.PASSES]:.1%} of the computing is in the final model")
    unannounced = [loss for loss in played.losses if loss.note is None]
    print(f"  {len(played.losses)} branches were lost, {len(unannounced)} of them unannounced")
    for loss in unannounced:
        print(f"    steps {loss.start:,} to {loss.stop:,}")
    decisions_s = played.decisions_s
    print(f"  {len(decisions_s)} decisions took {sum(decisions_s):.0f} s of CPU, and at most {max(decisions_s):.2f} s")
    reasons = Counter(re.sub(r"friend-\d+|host|[\d.]+", "…", reason) for reason in played.renewals.elements())
    for reason, count in reasons.most_common():
        print(f"    {count:5}  {reason}")


def misses(scenario: str, club: Club, played: Played) -> list[str]:
    timed = club.timed
    lateness = played.training_s / timed.seconds - 1
    wanted = {
        "the run ends": math.isfinite(played.ended_s),
        "no member exits with an error": not played.errors,
        "no step is lost unannounced": all(loss.note is not None for loss in played.losses),
    }
    if scenario == "few":
        wanted["it keeps three quarters of its steps"] = played.steps >= FEWEST_STEPS * timed.planned
        wanted["it takes longer"] = lateness > TIME_TOLERANCE
        wanted["it says so"] = any("shortens itself no further" in note.text for note in played.notes)
    else:
        wanted[f"members compute for {LEAST_COMPUTING:.0%}"] = computing_share(played.total) >= LEAST_COMPUTING
        wanted[f"it ends within {TIME_TOLERANCE:.0%} of its time"] = abs(lateness) <= TIME_TOLERANCE
    return [f"{scenario}: {claim}" for claim, holds in wanted.items() if not holds]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenarios", nargs="*", choices=("thirty", "few"))
    parser.add_argument("--members", type=int, default=30)
    parser.add_argument("--days", type=int, default=7)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--notes", action="store_true", help="show the changes of members, and their notes")
    options = parser.parse_args()
    everyone = club_of(options.members, options.days, options.seed)
    missed = list[str]()
    for scenario in options.scenarios or ("thirty", "few"):
        club = with_few(everyone) if scenario == "few" else everyone
        print(f"{scenario}: --time {hours(club.timed.seconds)}", flush=True)
        began = time.process_time()
        with tempfile.TemporaryDirectory() as root:
            played = play(club, Path(root), show_note) if options.notes else play(club, Path(root))
        show(club, played)
        for error in played.errors:
            show_note(error)
        print(f"  {hours(played.simulated_s)} were simulated, in {time.process_time() - began:.0f} s of CPU")
        missed += misses(scenario, club, played)
    if missed:
        sys.exit("missed: " + "; ".join(missed))


if __name__ == "__main__":
    main()
