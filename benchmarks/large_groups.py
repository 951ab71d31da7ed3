"""Speed and traffic of groups of 2 to 64 members with home uplinks, in timing simulations: the load does not matter.

    python benchmarks/large_groups.py sizes --members 2 4 8 16    all begin together
    python benchmarks/large_groups.py arrival --members 31        the friends join a host that trains, all at once
    python benchmarks/large_groups.py slow churn stalls           16 members, each compared with an undisturbed group
    python benchmarks/large_groups.py sizes --card 4090 --set mixing.period=16 --traffic --notes

The job is LoRA on an 8B model, with 41.9 M trained parameters and 160,000 records. A T4 takes 7.7 s for eight records,
an RTX 4090 0.83 s, and a pass at least 0.2 s. Uplinks carry 20 Mbit/s with 20 ms of latency; downlinks are no limit.
The workers' own code runs with its defaults. It measures its links, and the uplinks are charged for all messages, with
headers and heartbeats. There are no evaluations or checkpoints.

* slow: a further member has a tenth of the others' speed.
* churn: every five minutes one member leaves, in turn by Ctrl-C and by a power cut, and a new one joins.
* stalls: each member is suspended for 10 s once in every ten minutes.

*Worth* is the speed-up times the run's own estimate of its progress per record. No loss is computed here.

Results with one seed. Up to 64 T4s take their steps at over 99 % of the ideal speed. Each uploads at most about twice
what each of two does at the same period. Fifteen friends that arrive at once all train 164 s later. Sixteen keep all of
their speed with a slow member, 97.6 % with stalls and 95.0 % with churn.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from statistics import median

sys.path.append(str(Path(__file__).parents[1] / "tests"))

from elastic import crowds  # pyright: ignore[reportMissingImports]
from elastic.crowds import Crowd, Measured, measure  # pyright: ignore[reportMissingImports]

CASES = ("sizes", "arrival", "slow", "churn", "stalls")
SIZES = (2, 4, 8, 16, 32, 64)
HEADINGS = (
    "members  workers  batch  period  step, s  record, s  speed-up   worth  kB/step: most, median  settled  epochs"
)


def variant(case: str, crowd: Crowd, seconds: float) -> Crowd:
    match case:
        case "arrival":
            return replace(crowd, arrives=True)
        case "slow":
            return replace(crowd, members=crowd.members + 1, slow=0.1)
        case "churn":
            return replace(crowd, churn_s=crowds.CHURN_S, seconds=seconds)
        case "stalls":
            return replace(crowd, stall_every_s=crowds.STALL_EVERY_S, seconds=seconds)
        case _:
            return crowd


def row(run: Measured) -> str:
    shares = run.choice["shares"].values()
    mixing = run.choice["mixing"]
    uploads = [sum(kinds.values()) / 1e3 for kinds in run.uploads.values()]
    roles = f"{run.crowd.members:7}{sum(map(bool, shares)):9}{sum(shares):7}{mixing.get('period', 0):8}"
    speed = f"{run.step_s:9.2f}{run.record_s:11.4f}{run.speed_up:10.2f}{run.worth:8.2f}"
    epochs = f"{len(run.events_of('roles')) - len(run.later_epochs)} + {len(run.later_epochs)}"
    return f"{roles}{speed}{max(uploads):15.0f}{median(uploads):8.0f}{run.settled_s:7.0f} s{epochs:>8}"


def show_traffic(title: str, uploads: Mapping[str, Mapping[str, float]]) -> None:
    print(f"    {title:28}{'most':>10}{'median':>10}")
    for kind in sorted({kind for kinds in uploads.values() for kind in kinds}):
        amounts = {peer: kinds.get(kind, 0.0) / 1e3 for peer, kinds in uploads.items()}
        busiest = max(amounts, key=amounts.__getitem__)
        print(f"      {kind:26}{amounts[busiest]:10.1f}{median(amounts.values()):10.1f}  {busiest}")


def show_notes(run: Measured) -> None:
    renewals = [(event.at, f"{event.peer}: {event.fields['reason']}") for event in run.events_of("renewal")]
    for at, text in sorted([*run.notes, *renewals]):
        print(f"    {at:7.1f} s  {text[:200]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="+", choices=CASES)
    parser.add_argument("--members", type=int, nargs="+", help="default: 2 to 64 for sizes, and otherwise 16")
    parser.add_argument("--card", choices=crowds.BATCH_S, default="T4")
    parser.add_argument("--steps", type=int, default=10, help="that are measured")
    parser.add_argument("--seconds", type=float, default=600.0, help="for which churn and stalls are measured")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--set", action="append", default=[], help="a key of the job, as KEY=VALUE")
    parser.add_argument("--traffic", action="store_true", help="show the uploads by kind of message")
    parser.add_argument("--notes", action="store_true", help="show the host's notes, and why epochs were asked for")
    options = parser.parse_args()
    print(f"{'':8}{HEADINGS}")
    for case in options.cases:
        for members in options.members or (SIZES if case == "sizes" else (16,)):
            settings = tuple(options.set)
            calm = Crowd(members=members, card=options.card, steps=options.steps, seed=options.seed, settings=settings)
            run = measure(variant(case, calm, options.seconds))
            print(f"{case:8}{row(run)}", flush=True)
            if case == "sizes" and members > 2 and run.choice["mixing"].get("period"):
                ratio = run.most_bytes / crowds.in_pair(run).most_bytes
                print(f"    {ratio:.2f} times the upload of each of two members at that period", flush=True)
            if case not in ("sizes", "arrival"):
                other = measure(calm)
                shares = f"{run.speed_up / other.speed_up:.1%} of the speed and {run.worth / other.worth:.1%}"
                print(f"    {shares} of the worth of {other.crowd.members} undisturbed members", flush=True)
            if options.traffic:
                show_traffic("kB until roles settle", run.uploads_before)
                show_traffic("kB per step", run.uploads)
            if options.notes:
                show_notes(run)


if __name__ == "__main__":
    main()
