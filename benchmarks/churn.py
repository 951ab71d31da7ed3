"""An open run of real processes, one killed every ten seconds and another one joining: how much of their time counts?

    python benchmarks/churn.py                  # five minutes, eight workers
    python benchmarks/churn.py --seconds 60 --workers 4
    python benchmarks/churn.py --still          # nobody dies or comes; learns from as many samples
    python benchmarks/churn.py --simulated      # in virtual time

All processes share this machine's cores, which far machines do not. So most of a step is sleep, and one process loads
torch for all. The first host is the first to be killed. Workers die and come until the run has almost done its steps.

* **useful**: seconds of computing whose result is in the final model ÷ seconds that workers lived. What counts is a
  step that was completed, and of a killed worker only what others had taken over by then. Not a step that was broken
  off, nor what a newcomer computes to learn its speed. A worker lives from the moment at which it has the model until
  it is killed or the measurement ends: waiting, agreeing and handing over are its time, too.
* **from the command on**: the same, where a newcomer lives from ``shoal join`` on.
* **stop**: the longest time between two steps of a worker that lives on, less the median one.
* **out of view**: seconds from a kill until no other worker shows the killed one any more, as ``shoal peers`` does.
* **held-out loss**: of the mean model after all steps, so after as many samples with churn and without.

Results, measured once under `decoupled-diloco`: 90 % of the time is useful, and 85 % from the command on. Those are the
best end of a spread of five points. The longest stop is 1.6 s. With `--simulated`, the loss equals an undisturbed
run's.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core.world import World
from shoal.planners import planning
from shoal.processes.logs import read_events, read_spans
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.worker import Outcome, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Jitter
from shoal.simulation.virtual.simulation import Simulation
from shoal.utils.trace import Event, Span
from shoal.worlds.settings import WorldSettings

HERE = Path(__file__).parent
sys.path.append(str(HERE.parent / "tests"))
import forks  # noqa: E402  # pyright: ignore[reportMissingImports]
from offline import stay_offline  # noqa: E402  # pyright: ignore[reportMissingImports]

JOB = HERE.parent / "examples" / "first-light" / "job.toml"
STEP_S = 0.5
"""About what a step takes."""
SETTINGS = (
    'mixing={name="decoupled-diloco", period=8}',
    "model.factory=slow_gpt:SlowGPT",
    "model.args={layers=2, width=128, heads=4, seconds=0.4}",
    "data.sequence=64",
    "run.log_every=10",
    "run.eval_every=0",
    "run.sample=0",
    "run.threads=1",
    "run.checkpoint_interval=0 s",
    "run.checkpoint_every=0",
)
SIMULATED = ("model.factory=shoal.models.gpt:GPT", "model.args={layers=2, width=64, heads=4}", "run.peer_deadline=4 s")
CLUSTER = """
[defaults.within_island]
latency = "20 ms"
bandwidth = "100 Mbps"
[[device]]
name = "home"
count = {count}
speed = "0.41 GFLOP/s"
memory = "2 GiB"
"""
JOIN = ("join", "--threads", "1", "--allow", "slow_gpt:SlowGPT")
LOOK_S = 0.1
QUIET_STEPS = 12
"""Before the last one, in which nobody dies: the others notice a loss, and evaluate the model together."""


@dataclass(slots=True)
class Member:
    """One `shoal` process, and what its worker has noted: (when it was read, the event)."""

    process: forks.Program
    folder: Path
    began: float
    killed: float | None = None
    out_of_view: float | None = None
    run: Path | None = None
    peer: str = ""
    read: int = 0
    events: list[tuple[float, dict[str, Any]]] = field(default_factory=list)
    said: list[dict[str, Any]] = field(default_factory=list)
    """What its command has printed."""

    def listen(self) -> None:
        self.said += map(json.loads, self.process.stdout)

    def told(self, kind: str) -> list[dict[str, Any]]:
        return [said for said in self.said if said["kind"] == kind]

    def follow(self, now: float) -> None:
        if self.run is None:
            self.run = next(self.folder.glob("runs/*/*"), None)
        for path in () if self.run is None else self.run.glob(f"events/m{int(self.folder.name):02d}*.jsonl"):
            with path.open("rb") as file:
                file.seek(self.read)
                text = file.read()
            whole = text[: text.rfind(b"\n") + 1]
            self.read += len(whole)
            self.peer = path.stem
            self.events += [(now, json.loads(line)) for line in whole.splitlines()]

    def of(self, kind: str) -> list[dict[str, Any]]:
        return [event for _, event in self.events if event["kind"] == kind]

    def steps(self) -> list[float]:
        """When each step was done, by the worker's own clock."""
        return [event["at"] for event in self.of("step")]

    @property
    def clock(self) -> float:
        """When the worker's own clock began."""
        return min(read - event["at"] for read, event in self.events)

    @property
    def lives(self) -> bool:
        return self.killed is None and self.process.poll() is None

    def sees(self, peer: str) -> bool:
        views = () if self.run is None else NetworkFolder(self.run).views()
        return any(seen.peer == peer for view in views for seen in view.others)

    def kill(self, now: float) -> None:
        """With all its processes, and without a word."""
        self.killed = now
        for pid in [*_children(self.process.pid), self.process.pid]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def _children(pid: int) -> Iterator[int]:
    for task in Path(f"/proc/{pid}/task").glob("*"):
        for child in (task / "children").read_text().split():
            yield from _children(int(child))
            yield int(child)


def start(root: Path, number: int, *words: str) -> Member:
    folder = root / str(number)
    folder.mkdir()
    own = {"XDG_CONFIG_HOME": str(folder / "config"), "XDG_STATE_HOME": str(folder / "state")}
    argv = [sys.executable, "-m", "shoal", *words, "--json", "--name", f"m{number:02d}"]
    member = Member(forks.Program(argv, cwd=folder, environment=os.environ | own), folder, time.monotonic())
    threading.Thread(target=member.listen, daemon=True).start()
    return member


def invitation(host: Member, seconds: float = 120.0) -> str:
    until = time.monotonic() + seconds
    while time.monotonic() < until and host.lives:
        if said := host.told("invitation"):
            return said[0]["invitation"]
        time.sleep(0.2)
    raise SystemExit(f"no invitation: {host.process.communicate(0.1)[1]}")


def another(trains: Sequence[Member], victim: Member) -> str:
    """An invitation from somebody who is there: the first one names only the first host."""
    inviting = next(member for member in reversed(trains) if member is not victim)
    assert inviting.run is not None
    return str(NetworkFolder(inviting.run).invite(time.time() + 600))


@dataclass(frozen=True, slots=True)
class Played:
    """All who ever took part, and when all of the first had begun and the last one was killed."""

    members: list[Member]
    began: float
    ended: float


def storm(root: Path, *, workers: int, steps: int, every: float, seed: int, still: bool) -> Played:
    draw = random.Random(seed)
    settings = [word for setting in (*SETTINGS, f"run.steps={steps}") for word in ("--set", setting)]
    members = [start(root, 0, "host", str(JOB), *settings)]
    try:
        line = invitation(members[0])
        members += [start(root, number, *JOIN, line) for number in range(1, workers)]
        while not all(member.steps() for member in members):
            watch(members, 1.0)
        began = time.monotonic()
        due = began + every
        while done(members) < steps - QUIET_STEPS:
            watch(members, min(1.0, max(0.0, due - time.monotonic())))
            if time.monotonic() >= due and not still:
                due += every
                trains = [member for member in members if member.lives and member.steps()]
                if len(trains) < 2:
                    continue
                victim = members[0] if members[0].lives else draw.choice(trains)
                victim.kill(time.monotonic())
                members.append(start(root, len(members), *JOIN, another(trains, victim)))
        ended = time.monotonic()
        until = ended + 120.0
        while any(member.lives for member in members) and time.monotonic() < until:
            watch(members, 1.0)
        return Played(members, began, ended)
    finally:
        for member in members:
            if member.lives:
                member.kill(time.monotonic())


def done(members: Sequence[Member]) -> int:
    return max((event["step"] + 1 for member in members for event in member.of("step")[-1:]), default=0)


def watch(members: Sequence[Member], seconds: float) -> None:
    until = time.monotonic() + seconds
    while True:
        now = time.monotonic()
        for member in members:
            if member.killed is None or member.killed > now - 1.0:
                member.follow(now)
        for victim in members:
            if victim.killed is None or victim.out_of_view is not None:
                continue
            if not any(member.sees(victim.peer) for member in members if member.lives):
                victim.out_of_view = now
        if now >= until:
            return
        time.sleep(min(LOOK_S, until - now))


@dataclass(frozen=True, slots=True)
class Life:
    """What a worker has noted.

    Args:
        clock: when its own clock began; like all other moments on one common clock.
        began: when it was started.
        until: when it was killed, or the measurement ended.
    """

    peer: str
    events: Sequence[Event]
    spans: Sequence[Span]
    clock: float
    began: float
    until: float
    killed: bool

    def moments(self, kind: str) -> list[float]:
        return [self.clock + event.at for event in self.events if event.kind == kind]

    def computed(self, since: float) -> dict[int, float]:
        """Step → seconds for which the worker has computed for it after a moment, if it was completed."""
        seconds, steps = 0.0, dict[int, float]()
        marks = [event for event in self.events if event.kind in ("start", "step", "broken-off")]
        spans = [span for span in self.spans if span.lane == "compute"]
        for it in sorted([*marks, *spans], key=lambda it: it.at if isinstance(it, Event) else it.stop):
            if isinstance(it, Span):
                seconds += max(0.0, min(it.stop, self.until - self.clock) - max(it.start, since - self.clock))
                continue
            if it.kind == "step" or it.fields.get("counts"):
                steps[it.fields["step"]] = steps.get(it.fields["step"], 0.0) + seconds
            seconds = 0.0
        return steps


def figures(lives: Sequence[Life], began: float) -> dict[str, float]:
    kept = dict[str, int]()
    for event in (event for life in lives for event in life.events if event.kind == "members"):
        kept |= event.fields["kept"]
    useful = busy = lived = known = 0.0
    gaps = [[b - a for a, b in itertools.pairwise(life.moments("step"))] for life in lives]
    usual = statistics.median(itertools.chain(*gaps))
    for life in lives:
        known += max(0.0, life.until - max(began, life.began))
        if started := life.moments("start"):
            lived += max(0.0, life.until - max(began, started[0]))
            steps = life.computed(began)
            busy += sum(steps.values())
            useful += sum(s for step, s in steps.items() if not life.killed or step < kept.get(life.peer, 0))
    return {
        "workers": len(lives),
        "killed": sum(life.killed for life in lives),
        "steps": max(event.fields["step"] + 1 for life in lives for event in life.events if event.kind == "step"),
        "step, s": usual,
        "useful": useful / lived,
        "  computing": busy / lived,
        "  from the command on": useful / known,
        "longest stop, s": max(itertools.chain(*gaps)) - usual,
    }


def measured(played: Played) -> dict[str, float]:
    lives = list[Life]()
    for member in played.members:
        until = min(member.killed or played.ended, played.ended)
        events = [] if member.run is None else read_events(member.run / "events" / f"{member.peer}.jsonl")
        spans = [] if member.run is None else read_spans(member.run / "spans" / f"{member.peer}.jsonl")[0]
        clock = member.clock if member.events else 0.0
        lives.append(Life(member.peer, events, spans, clock, member.began, until, member.killed is not None))
    gone = [m.out_of_view - m.killed for m in played.members if m.killed and m.out_of_view and m.steps()]
    ends = [said["loss"] for member in played.members for said in member.told("eval")[-1:]]
    return figures(lives, played.began) | {
        "out of view, s": max(gone, default=0.0),
        "held-out loss": statistics.median(ends) if ends else float("nan"),
    }


def simulated(*, workers: int, steps: int, every: float, seed: int, still: bool) -> dict[str, float]:
    """The same storm in virtual time: 20 ms and 100 Mbit/s between workers, which have their cores to themselves."""
    draw, length = random.Random(seed), (steps - QUIET_STEPS) * STEP_S
    moments = [] if still else [every * (k + 1) for k in range(int(length / every))]
    cluster = clusters.parse(CLUSTER.format(count=workers + len(moments)))
    job = jobs.load(JOB, [*SETTINGS, *SIMULATED, f"run.steps={steps}"])
    peers, killed, faults = cluster.peers, dict[str, float](), list[Fault]()
    for k, at in enumerate(moments):
        there = [peer for peer in peers[: workers + max(0, k - 1)] if peer not in killed]
        victim = peers[0] if k == 0 else draw.choice(there)
        killed[victim] = at
        faults += [Crash(victim, at=at, silent=True), Arrive(peers[workers + k], at)]
    begins = dict.fromkeys(peers[:workers], 0.0) | {peers[workers + k]: at for k, at in enumerate(moments)}
    plan = planning.plan(job, replace(cluster, devices=cluster.devices[:workers]))

    async def program(world: World) -> Outcome:
        return await work(world, job, plan)

    jitter = Jitter(kind="log-normal", spread=0.05, seed=seed)
    simulation = Simulation(cluster, WorldSettings.of(job), faults=faults, open=True, jitter=jitter)
    outcomes = simulation.run(program, peers=peers[:workers], return_exceptions=True)
    ended = simulation.now if still else moments[-1]
    lives = [
        Life(peer, trace.events, trace.spans, 0.0, begins[peer], min(killed.get(peer, ended), ended), peer in killed)
        for peer, trace in simulation.traces.items()
    ]
    ends = [outcome.eval_loss for outcome in outcomes.values() if isinstance(outcome, Outcome) and outcome.eval_loss]
    return figures(lives, 0.0) | {"held-out loss": statistics.median(ends)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=300.0, help="about so long")
    parser.add_argument("--every", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--still", action="store_true")
    parser.add_argument("--simulated", action="store_true", help="in virtual time, without processes")
    parser.add_argument("--keep", type=Path, help="an empty folder for all that the runs leave")
    chosen = parser.parse_args()
    storm_of = {"workers": chosen.workers, "steps": round(chosen.seconds / STEP_S), "every": chosen.every}
    storm_of |= {"seed": chosen.seed, "still": chosen.still}
    if chosen.simulated:
        found = simulated(**storm_of)
    else:
        if not stay_offline():  # iroh would search the local network for a router
            raise SystemExit("cannot create a network namespace; run this as root, or under `unshare -r`")
        with nullcontext(chosen.keep) if chosen.keep else tempfile.TemporaryDirectory() as root:
            found = measured(storm(Path(root), **storm_of))
    for name, value in found.items():
        print(f"{name:22} {value:.3f}")


if __name__ == "__main__":
    main()
