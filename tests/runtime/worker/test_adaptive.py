"""An elastic run chooses its synchronisation and its shares of samples from measured speeds and links."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch

from runtime.worker.networks import bigram
from shoal import optim
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.core.state import checkpoint
from shoal.core.world import Peer, World
from shoal.data import samples_at
from shoal.elastic.meeting import EpochMeeting
from shoal.elastic.replicas.choice import Choice
from shoal.elastic.replicas.tuning import Tuner
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.step.trainer import Trainer
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Freeze, Part, Partition
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.speed import Seconds
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
STEPS, BATCH, TOKENS = 24, 12, 16
RUN = (
    *(f"run.steps={STEPS}", "run.eval_every=0", "run.log_every=4", "run.sample=0", "run.eval_batches=4"),
    *(f"batch.size={BATCH}", "batch.micro=4", bigram()),
    'mixing={name="adaptive", bucket="16 KiB"}',
)
FLOPS, ALONE_S = 3e7, 0.3
"""Of a device, and about what a step takes on one."""
FAST = (1e-4, 1e8)
FAR = (0.03, 2e6)
SLOW = (0.05, 8e3)
"""Latency and bandwidth at which four members take exact gradients, late ones, and local steps."""
PLANS: dict[str, Plan] = {}


def homes(n: int, link: tuple[float, float], **more: Any) -> Cluster:
    return flat(n, latency=link[0], bandwidth=link[1], flops=FLOPS, **more)


@dataclass(frozen=True)
class Played:
    outcomes: Mapping[Peer, Outcome]
    told: Sequence[tuple[Peer, Report]]
    simulation: Simulation

    @property
    def choices(self) -> list[Mapping[str, Any]]:
        """Of the first member, one for each epoch."""
        return [e.fields for e in self.simulation.traces["p0000"].events if e.kind == "synchronisation"]

    @property
    def local(self) -> list[bool]:
        return ["period" in choice["mixing"] for choice in self.choices]

    @property
    def ends(self) -> list[float]:
        """Of its steps."""
        return [event.at for event in self.simulation.traces["p0000"].events if event.kind == "step"]

    @property
    def stayed(self) -> list[Outcome]:
        return [outcome for outcome in self.outcomes.values() if not outcome.stopped]

    @property
    def seconds(self) -> float:
        return self.outcomes["p0000"].seconds

    def losses(self, peers: Sequence[Peer], every: int) -> list[float]:
        """The mean training loss of `peers` in each window of `every` steps."""
        sums = Counter[int]()
        weights = Counter[int]()
        for peer in peers:
            for event in self.simulation.traces[peer].events:
                if event.kind == "step":
                    window = event.fields["step"] // every
                    sums[window] += float.fromhex(event.fields["loss"])
                    weights[window] += event.fields["weight"]
        return [sums[window] / weights[window] for window in sorted(weights)]

    def reports(self, kind: str) -> list[dict[str, Any]]:
        return [report.fields for peer, report in self.told if peer == "p0000" and report.kind == kind]


def plan_of(job: Job) -> Plan:
    """Planning takes longer than training; every member's route is made from the first one's."""
    key = repr((job.model, job.batch.size))
    if key not in PLANS:
        PLANS[key] = planning.plan(job, homes(1, FAST))
    return replace(PLANS[key], sync=(replace(PLANS[key].sync[0], mixing=job.mixing.name),))


def train(
    job: Job,
    cluster: Cluster,
    /,
    *faults: Fault,
    first: int | None = None,
    slow: tuple[Peer, float, float] | None = None,
    numeric: bool = True,
    **more: Any,
) -> Played:
    """`slow`: who computes ten times slower, from when and until when."""
    plan = plan_of(job)
    reports = list[tuple[Peer, Report]]()

    async def program(world: World) -> Outcome:
        return await work(world, job, plan, tell=lambda report: reports.append((world.me, report)), **more)

    def slowed(seconds: Seconds) -> Seconds:
        assert slow is not None
        return lambda work, start: seconds(work, start) * (10 if slow[1] <= start < slow[2] else 1)

    settings: dict[str, Any] = {"seed": job.run.seed, "threads": 1, "peer_deadline": 0.5, "wait_deadline": 120.0}
    paces = None if slow is None else {slow[0]: slowed}
    simulation = Simulation(cluster, faults=faults, open=True, numeric=numeric, paces=paces, **settings)
    return Played(simulation.run(program, peers=cluster.peers[:first]), reports, simulation)


@pytest.fixture(scope="module")
def alone(make_job: MakeJob) -> Played:
    return train(make_job(*RUN), homes(1, FAST))


@pytest.mark.quick
def test_four_far_members_reach_the_loss_of_one_three_times_sooner(make_job: MakeJob, alone: Played) -> None:
    """Two latencies alone would leave them at a factor of 2.2."""
    four = train(make_job(*RUN, f"run.steps={STEPS + 1}"), homes(4, FAR))
    assert four.choices[0]["mixing"]["late"] and "one step late" in four.reports("note")[0]["text"]
    assert four.stayed[0].eval_loss <= alone.stayed[0].eval_loss  # type: ignore[operator]
    assert alone.seconds / four.seconds > 3
    assert len({outcome.digest for outcome in four.stayed}) == 1


@pytest.mark.parametrize(
    ("link", "wanted"),
    [
        (FAST, {"codec": "none", "late": False}),
        ((1e-4, 2e6), {"codec": "int8", "late": False}),
        ((0.03, 1e8), {"codec": "none", "late": True}),
        ((0.03, 2e5), {"codec": "int4", "late": True}),
        ((0.03, 6e4), {"period": 1}),
        (SLOW, {"period": 4, "momentum": 0.42}),
    ],
)
def test_the_choice_follows_the_links(make_job: MakeJob, link: tuple[float, float], wanted: dict[str, Any]) -> None:
    played = train(make_job(*RUN), homes(4, link), numeric=False)
    (choice,) = played.choices
    mixing = choice["mixing"]
    assert mixing.items() >= wanted.items(), choice
    assert set(choice["shares"].values()) == {3}
    assert (played.ends[-1] - played.ends[3]) / (STEPS - 4) <= 1.05 * choice["step_s"]


@pytest.mark.each_value_once
@pytest.mark.parametrize("hops", [1, 2])
@pytest.mark.parametrize("speeds", [{}, {1: 0.5}, {0: 0.01}])
def test_exact_gradients_equal_a_single_process(
    make_job: MakeJob, alone: Played, hops: int, speeds: dict[int, float]
) -> None:
    """With equal shares, unequal ones, and a leader that is a spare."""
    played = train(make_job(*RUN, f"mixing.hops={hops}"), homes(3, FAST, speed=speeds))
    assert sorted(played.choices[0]["shares"].values()) == {(): [4, 4, 4], (1,): [2, 5, 5], (0,): [0, 6, 6]}[*speeds]
    assert len({outcome.digest for outcome in played.stayed}) == 1
    assert played.stayed[0].eval_loss == pytest.approx(alone.stayed[0].eval_loss, rel=1e-5)


@pytest.mark.quick_cases("adaptive")
@pytest.mark.parametrize("mixing", ["adaptive", "decoupled-diloco"])
def test_steps_and_evaluations_do_not_wait_for_a_member_ten_times_slower(make_job: MakeJob, mixing: str) -> None:
    gpt = "model={args={layers=1, width=16, heads=2}}"
    job = make_job(*RUN, gpt, "run.steps=12", "run.eval_every=4", "run.eval_batches=12", f"mixing.name={mixing}")
    without = train(job, homes(1, FAR))
    played = train(job, homes(2, FAR), slow=("p0001", 0.0, 1e9))
    assert played.ends[-1] - played.ends[0] < 1.03 * (without.ends[-1] - without.ends[0])
    assert played.stayed[0].eval_loss == pytest.approx(without.stayed[0].eval_loss, rel=0.02)


@pytest.mark.parametrize(
    ("n", "since", "mixing"), [(4, 0.0, "adaptive"), (2, 2.0, "adaptive"), (2, 2.0, "decoupled-diloco")]
)
def test_a_member_that_is_or_becomes_slow_costs_less_than_three_percent(
    make_job: MakeJob, n: int, since: float, mixing: str
) -> None:
    """Of the whole run, with the time that it takes to notice."""
    job = make_job(*RUN, "run.steps=300", "run.log_every=100", f"mixing.name={mixing}")
    without = train(job, homes(n - 1, FAR), numeric=False)
    played = train(job, homes(n, FAR), slow=("p0001", since, 1e9), numeric=False)
    assert played.choices[-1]["shares"].get("p0001", 0) <= 1
    assert played.seconds < 1.03 * without.seconds


def test_a_spare_that_recovers_gets_samples_again(make_job: MakeJob) -> None:
    played = train(
        make_job(*RUN, "run.steps=250", "mixing.late=true"), homes(3, FAR), slow=("p0002", 2.0, 6.0), numeric=False
    )
    assert [choice["shares"]["p0002"] for choice in played.choices] == [4, 0, 4]


def test_a_spare_that_stalls_is_waited_for_only_after_a_window_of_steps(make_job: MakeJob) -> None:
    job = make_job(*RUN)
    cluster = homes(2, FAR, speed={1: 0.05})
    plain, stalled = (train(job, cluster, *faults, numeric=False) for faults in ((), (Freeze("p0001", 3.0, 0.4),)))
    assert plain.choices[0]["shares"]["p0001"] == 0
    assert stalled.seconds == pytest.approx(plain.seconds, rel=1e-3)


def test_progress_reports_do_not_wait_for_a_spare(make_job: MakeJob) -> None:
    job = make_job(*RUN, "run.log_every=1")
    played = train(job, homes(2, FAR, speed={1: 0.05}), Freeze("p0001", 4.0, 0.4))
    assert [choice["shares"]["p0001"] for choice in played.choices] == [0]
    assert played.ends[1] < 4.0 < played.ends[-3]
    reports = played.reports("step")
    assert [fields["seconds"] for fields in reports][1:] == pytest.approx(played.ends[1:], abs=0.01)
    at_spare = [report.fields for peer, report in played.told if (peer, report.kind) == ("p0001", "step")]
    assert [fields["loss"] for fields in at_spare] == [fields["loss"] for fields in reports]


def two_machines() -> Cluster:
    return flat(3, flops=FLOPS, hosts=[0, 1, 1], link=lambda a, b: FAST if a == b else (0.01, 2e6))


@pytest.mark.parametrize("hops", [1, 2])
def test_a_machine_with_two_devices_sends_one_gradient(make_job: MakeJob, alone: Played, hops: int) -> None:
    job = make_job(*RUN, f"mixing.hops={hops}", "mixing.codec=none", "mixing.late=false")
    played = train(job, two_machines(), cluster=two_machines())
    assert all(played.choices[-1]["shares"].values())
    spans = [span for trace in played.simulation.traces.values() for span in trace.spans if span.lane == "send"]
    received = sum(span.args["bytes"] for span in spans if "reduce" in span.name and span.args["to"] == "p0000")
    assert received == pytest.approx(STEPS * 4 * played.reports("start")[0]["parameters"], rel=0.05)
    assert len({outcome.digest for outcome in played.stayed}) == 1
    assert played.stayed[0].eval_loss == pytest.approx(alone.stayed[0].eval_loss, rel=1e-5)


@pytest.mark.parametrize("failed", ["p0000", "p0001"])
def test_a_machines_devices_stay_equal_through_a_failure(make_job: MakeJob, alone: Played, failed: Peer) -> None:
    job = make_job(*RUN, "mixing.codec=int8", "mixing.late=true")
    played = train(job, two_machines(), Crash(failed, step=9), cluster=two_machines())
    first, second = played.stayed
    assert first.digest == second.digest
    assert first.eval_loss == pytest.approx(alone.stayed[0].eval_loss, rel=0.02)


def state_bytes(played: Played) -> float:
    """The bytes of state that the first member has sent."""
    spans = played.simulation.traces["p0000"].spans
    return sum(span.args["bytes"] for span in spans if (span.lane, span.name) == ("send", "state"))


@pytest.mark.quick
def test_a_joiner_gets_compact_moments_only_under_a_lossy_codec(make_job: MakeJob) -> None:
    exact, lossy = (
        train(make_job(*RUN, "run.steps=8", f"mixing.codec={codec}"), homes(2, FAST), Arrive("p0001", 1.0), first=1)
        for codec in ("none", "int8")
    )
    assert state_bytes(lossy) < 0.8 * state_bytes(exact)  # two thirds, and the same headers
    assert lossy.stayed[0].digest == lossy.stayed[1].digest
    assert lossy.stayed[0].eval_loss == pytest.approx(exact.stayed[0].eval_loss, rel=1e-3)


@pytest.mark.quick
def test_replicas_stay_equal_if_only_one_has_rounded_its_moments(
    make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The joiner fails, and one member notices that before it has learned of the transfer."""
    decide = EpochMeeting.decision

    async def interrupted(self: EpochMeeting, *arguments: Any) -> Any:
        decision = await decide(self, *arguments)
        if "p0002" in decision.roles and self._world.me == "p0001":
            await self._world.sleep(100.0)
        return decision

    monkeypatch.setattr(EpochMeeting, "decision", interrupted)
    faults = Arrive("p0002", 0.6), Crash("p0002", at=3.0)
    played = train(make_job(*RUN, "mixing.codec=int8"), homes(3, FAST), *faults, first=2)
    assert played.outcomes["p0000"].digest == played.outcomes["p0001"].digest


def storm(seed: int, seconds: float) -> tuple[int, int, list[Fault]]:
    """Members, how many of them begin, and what happens. The first one always stays."""
    random = Random(seed)
    n = random.randint(3, 5)
    first = random.randint(2, n)
    faults = list[Fault]()
    for k in range(1, n):
        at = 0.0
        peer = f"p{k:04d}"
        if k >= first:
            at = random.uniform(0, 0.4 * seconds)
            faults.append(Arrive(peer, at))
        if end := random.choice([None, Crash, Crash, Part]):
            faults.append(end(peer, random.uniform(at, seconds)))
    return n, first, faults


@pytest.mark.parametrize("seed", some(range(60), 4))
def test_late_gradients_apply_every_step_once_after_any_failure(make_job: MakeJob, tmp_path: Path, seed: int) -> None:
    """The loss is linear in the parameters, so its gradients do not depend on where they are taken: any step that is
    lost or applied twice shows in the result."""
    late = ("mixing.late=true", "mixing.codec=none", f"mixing.hops={1 + seed % 2}", "run.checkpoint_every=5")
    linear = (
        "model.loss=runtime.worker.test_adaptive:linear",
        'optimizer={name="sgd", lr=0.1, clip=1e9, weight_decay=0}',
    )
    job = make_job(*RUN, *late, *linear, 'schedule={name="constant", warmup=10}', "run.eval_every=7")
    n, first, faults = storm(seed, STEPS * ALONE_S / 3)
    cluster = homes(n, FAR, speed={1: 0.05} if seed % 3 == 0 else {})
    played = train(job, cluster, *faults, first=first, folder=RunFolder(tmp_path).make())
    assert {(outcome.step, outcome.again) for outcome in played.stayed} == {(STEPS, 0)}
    assert len({outcome.digest for outcome in played.stayed}) == 1
    loaded = loading.load(job)
    rate = optim.learning_rate(**dict(job.schedule), base=job.optimizer.lr, steps=STEPS)
    moved = 0.0
    for t in range(STEPS):
        ids = samples_at(loaded.corpus.train, job.run.seed, [(t * BATCH, (t + 1) * BATCH)])
        moved += rate(t) * float(loaded.corpus.train.batch(ids)[0].float().mean()) / 256
    saved = checkpoint.read_shard(checkpoint.find(tmp_path / "checkpoints", STEPS), "p0000").tensors
    for name, before in loaded.model.named_parameters():
        torch.testing.assert_close(saved[f"model/{name}"], before.detach() - moved, rtol=0, atol=1e-5)


def linear(model: torch.nn.Module, batch: Sequence[torch.Tensor]) -> tuple[torch.Tensor, int]:
    total = sum(parameter.sum() for parameter in model.parameters()) + 0.0 * model(batch[0]).sum().tanh()
    return total * batch[0].float().sum() / 256, batch[0].numel()


@pytest.fixture
def four_take_local_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on very slow links, over which these tests would take many times longer."""
    choose = Tuner.choose

    def choose_by_count(tuner: Tuner) -> Choice:
        return choose(replace(tuner, fixed={"period": 2 if len(tuner.speeds) > 3 else 0}))

    monkeypatch.setattr(Tuner, "choose", choose_by_count)
    monkeypatch.setattr("shoal.mixing.pricing.prices.steps_per_exact_step", lambda options, **settings: 1.0)


@pytest.mark.usefixtures("four_take_local_steps")
@pytest.mark.parametrize(("seed", "end"), some([(seed, end) for seed in range(15) for end in (Crash, Part)], 2))
def test_a_run_changes_to_local_steps_and_back(
    make_job: MakeJob, tmp_path: Path, seed: int, end: Callable[[Peer, float], Fault]
) -> None:
    random = Random(seed)
    job = make_job(*RUN, "run.steps=40", "run.checkpoint_every=10", "run.eval_batches=2")
    faults = Arrive("p0003", random.uniform(0.2, 0.6)), end("p0003", random.uniform(2.0, 4.0))
    played = train(job, homes(4, FAR), *faults, first=3, folder=RunFolder(tmp_path).make())
    assert played.local == [False, False, True, False]  # the joiner first catches up
    assert len(played.stayed) == 3 and len({outcome.digest for outcome in played.stayed}) == 1
    losses = played.losses(["p0000", "p0001", "p0002"], every=4)  # a mean over changing members is not comparable
    assert len(losses) == 10
    assert all(after < before + 0.1 for before, after in pairwise(losses)), losses  # no change sets the model back


@pytest.mark.usefixtures("four_take_local_steps")
@pytest.mark.parametrize("n", [4, 2])
def test_a_checkpoint_of_local_steps_resumes_with_either_synchronisation(
    make_job: MakeJob, tmp_path: Path, n: int
) -> None:
    folder = RunFolder(tmp_path).make()
    constant = "schedule.name=constant"
    before = train(make_job(*RUN, constant), homes(4, FAR), folder=folder)
    after = train(make_job(*RUN, constant, f"run.steps={STEPS + 4}"), homes(n, FAR), folder=folder, resume=True)
    assert (before.local, after.local, after.choices[0]["step"]) == ([True], [n == 4], STEPS)
    assert after.stayed[0].eval_loss < before.stayed[0].eval_loss  # type: ignore[operator]
    assert n == 4 or len({outcome.digest for outcome in after.stayed}) == 1


@pytest.mark.usefixtures("four_take_local_steps")
@pytest.mark.parametrize("seed", some(range(20), 1))
def test_halves_with_different_synchronisations_merge(make_job: MakeJob, seed: int) -> None:
    random = Random(seed)
    cut = Partition((("p0000",),), random.uniform(0.5, 1.0), random.uniform(1.0, 1.5))
    played = train(make_job(*RUN, "run.steps=48", "batch.size=20"), homes(5, FAR), cut)
    assert played.local[0] and not all(played.local) and played.local[-1]
    assert {outcome.step for outcome in played.outcomes.values()} == {48}
    assert len({outcome.twice for outcome in played.outcomes.values()}) == 1


@pytest.mark.quick
def test_reported_throughput_is_the_sum_over_members(make_job: MakeJob, alone: Played) -> None:
    """One of them is stopped for 0.45 of every 0.5 s, so its reports come late and in bursts."""
    capacity = alone.reports("step")[1]["tokens_per_s"]
    pauses = [Freeze("p0001", 0.5 + 0.5 * k, 0.45) for k in range(100)]
    played = train(make_job(*RUN, 'mixing={name="decoupled-diloco", period=4}'), homes(2, FAST), *pauses)
    rates = [fields["tokens_per_s"] for fields in played.reports("step")]
    assert len(rates) == STEPS // 4
    assert all(0.9 * capacity < rate < 2.01 * capacity for rate in rates[2:]), rates


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("seed", some(range(30), 3))
def test_samples_seen_twice_are_counted(make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """Compared with what the members really drew. With local steps each half has work that the other never heard of."""
    drawn = Counter[int]()
    original = Trainer.samples

    def samples(self: Trainer, t: int) -> Sequence[int]:
        result = original(self, t)
        drawn.update(result)
        return result

    monkeypatch.setattr(Trainer, "samples", samples)
    random = Random(seed)
    cut = Partition((("p0000",),), random.uniform(0.3, 1.0), random.uniform(0.6, 1.0))
    played = train(make_job(*RUN, 'mixing={name="decoupled-diloco", period=8}'), homes(2, FAST), cut)
    assert played.reports("members")[-1]["came"] == ["p0001"]
    assert {outcome.twice for outcome in played.outcomes.values()} == {sum(drawn.values()) - len(drawn)}
