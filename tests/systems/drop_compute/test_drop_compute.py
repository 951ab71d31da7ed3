"""DropCompute: what is left out, what the gradient then is, and which threshold is chosen."""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import accumulate, islice, pairwise
from pathlib import Path

import numpy as np
import pytest
import torch

from runtime.worker.networks import LIGHT, bigram
from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.world import World
from shoal.data import step_samples
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.step.compute import micro_batches
from shoal.runtime.worker import RunFolder, work
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.simulation import Jitter, Simulation
from shoal.systems.drop_compute import drop_compute
from shoal.systems.drop_compute.drop_compute import CHOICES, select_threshold
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
PLAIN = (
    'run.precision="float64"',
    bigram(),
    'optimizer={name="sgd", lr=0.1}',
    'schedule.name="constant"',
    "schedule.warmup=0",
    "batch={size=16, micro=1}",
)


def run(job: Job, n: int, cluster: Cluster | None = None, **disturbance: object) -> Simulation:
    cluster = cluster or clusters.local(n, islands=1)
    plan = planning.plan(job, cluster)
    simulation = Simulation(cluster, seed=job.run.seed, threads=1, **disturbance)  # type: ignore[arg-type]
    simulation.outcomes = simulation.run(lambda w: work(w, job, plan))  # type: ignore[attr-defined]
    return simulation


def micro_seconds(job: Job, n: int) -> float:
    """Of one micro-batch of one sample, without jitter."""
    cluster = clusters.local(n, islands=1)
    costs = planning.plan(job, cluster).costs
    return (costs.forward_flops + costs.backward_flops) / cluster.devices[0].flops


@pytest.mark.parametrize("mixing", ['{name="all-reduce"}', '{name="gossip", topology="ring"}', '{name="local-sgd"}'])
def test_an_unreached_threshold_changes_nothing(make_job: MakeJob, mixing: str) -> None:
    overrides = (*LIGHT, f"mixing={mixing}", "run.steps=5")
    plain, limited = (run(make_job(*overrides, *more), 3) for more in ((), ('batch.drop_after="1000 s"',)))
    a, b = (simulation.outcomes for simulation in (plain, limited))  # type: ignore[attr-defined]
    assert [o.digest for o in a.values()] == [o.digest for o in b.values()]


def test_micro_batches_that_would_start_after_the_threshold_are_dropped(make_job: MakeJob) -> None:
    """One worker four times slower: with a limit of 6.5 micro-batches it begins two, the others all four of theirs."""
    job = make_job(*PLAIN, "run.steps=3")
    one = micro_seconds(job, 4)
    limited = make_job(*PLAIN, "run.steps=3", f'batch.drop_after="{6.5e6 * one!r} us"')
    jitter = Jitter(kind="none", straggler="worker-1", slowdown=4.0)
    result = run(limited, 4, jitter=jitter)
    dropped = {
        peer: [(e.fields["step"], e.fields["computed"], e.fields["of"]) for e in trace.events if e.kind == "drop"]
        for peer, trace in result.traces.items()
    }
    assert dropped == {p: [(t, 2, 4) for t in range(3)] if p == "worker-1" else [] for p in result.traces}
    trace = result.traces["worker-1"]
    ends = [-1.0, *(e.at for e in trace.events if e.kind == "step")]
    for before, after in pairwise(ends):
        of_step = [s for s in trace.spans if s.name == "forward-backward" and before <= s.start < after]
        assert len(of_step) == 3 and of_step[-1].stop - of_step[0].start <= (6.5 + 4.0) * one  # the third is empty


def test_dropped_samples_count_as_zero_gradients(make_job: MakeJob) -> None:
    """Two steps of SGD against one process that leaves the same samples out."""
    base = make_job(*PLAIN)
    one = micro_seconds(base, 4)
    job = make_job(*PLAIN, "run.steps=2", f'batch.drop_after="{6.5e6 * one!r} us"')
    cluster = clusters.local(4, islands=1)
    plan = planning.plan(job, cluster)

    async def train(world: World) -> dict[str, torch.Tensor]:
        parts = assemble(world, job, plan)
        for t in range(2):
            await parts.trainer.step(t)
        assert parts.loaded is not None
        return {name: p.detach().clone() for name, p in parts.loaded.model.named_parameters()}

    jitter = Jitter(kind="none", straggler="worker-1", slowdown=4.0)
    results = Simulation(cluster, seed=job.run.seed, threads=1, jitter=jitter).run(train)
    loaded = loading.load(job)
    model = loaded.model
    corpus = loaded.corpus
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    shares = {route.segments[0].device: route.share for route in plan.routes}
    for t in range(2):
        ids = iter(step_samples(job.run.seed, t, samples=len(corpus.train), size=16))
        sgd.zero_grad()
        for peer, count in shares.items():
            share_ids = list(islice(ids, count))
            for samples in micro_batches(share_ids[:2] if peer == "worker-1" else share_ids, 1):
                total, _ = loaded.loss(model, corpus.train.batch(samples))
                (total / (16 * corpus.tokens_per_sample)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), job.optimizer.clip or math.inf)
        sgd.step()
    for peer, values in results.items():
        for name, p in model.named_parameters():
            torch.testing.assert_close(values[name], p.detach(), rtol=0, atol=1e-10, msg=f"{peer} {name}")


def test_all_choose_the_same_threshold_and_steps_become_shorter(
    make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drop_compute, "WARM_UP", 2)
    monkeypatch.setattr(drop_compute, "MEASURED", 10)
    job = make_job(*PLAIN, "run.steps=24")
    jitter = Jitter(kind="exponential", spread=0.8, seed=3)
    auto = job.model_copy(update={"batch": job.batch.model_copy(update={"drop_after": "auto"})})
    quick = flat(4, flops=1e8, bandwidth=1e12)
    free, limited = (run(each, 4, cluster=quick, jitter=jitter) for each in (job, auto))
    chosen = {
        (e.fields["step"], e.fields["seconds"])
        for trace in limited.traces.values()
        for e in trace.events
        if e.kind == "drop-threshold"
    }
    ((step, threshold),) = chosen
    assert step == 11 and math.isfinite(threshold)
    assert any(e.kind == "drop" and e.fields["step"] > 11 for t in limited.traces.values() for e in t.events)

    def pace(simulation: Simulation) -> float:
        at = {e.fields["step"]: e.at for e in simulation.traces["p0000"].events if e.kind == "step"}
        return (at[23] - at[11]) / 12

    assert pace(limited) < pace(free)


def test_a_resumed_run_keeps_the_measured_threshold(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drop_compute, "WARM_UP", 2)
    monkeypatch.setattr(drop_compute, "MEASURED", 10)
    cluster = flat(4, flops=1e8, bandwidth=1e12)
    place = RunFolder(tmp_path).make()

    def events(steps: int, *, resume: bool) -> list[str]:
        job = make_job(*PLAIN, 'batch.drop_after="auto"', f"run.steps={steps}")
        jitter = Jitter(kind="exponential", spread=0.8, seed=3)
        simulation = Simulation(cluster, seed=job.run.seed, threads=1, jitter=jitter)
        plan = planning.plan(job, cluster)
        simulation.run(lambda w: work(w, job, plan, folder=place, resume=resume))
        return [e.kind for trace in simulation.traces.values() for e in trace.events]

    assert "drop-threshold" in events(13, resume=False)
    after = events(25, resume=True)
    assert "drop-threshold" not in after  # it is known
    assert "drop" in after


def brute_force(latencies: np.ndarray, communication: float) -> float:  # type: ignore[type-arg]
    n, steps, micro = latencies.shape
    ends = np.array([[list(accumulate(latencies[w, i])) for i in range(steps)] for w in range(n)])
    whole = [max(ends[w, i, -1] for w in range(n)) for i in range(steps)]
    best = 1.0
    result = math.inf
    for tried in np.linspace(ends.min(), ends.max(), CHOICES):
        kept = 0
        times = []
        for i in range(steps):
            lasts = []
            for w in range(n):
                done = next((m for m in range(1, micro) if ends[w, i, m - 1] > tried), micro)
                kept += done
                lasts.append(ends[w, i, done - 1])
            times.append(max(lasts))
        mean = sum(whole) / steps + communication
        gain = kept / (n * steps * micro) * mean / (sum(times) / steps + communication)
        if gain > best:
            best = gain
            result = float(tried)
    return result


@pytest.mark.each_value_once
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("communication", [0.0, 0.4])
def test_the_threshold_is_that_of_a_brute_force_search(seed: int, communication: float) -> None:
    rng = np.random.default_rng(seed)
    latencies = rng.lognormal(-1.0, 0.6, size=(5, 12, 6))
    result = select_threshold(torch.tensor(latencies), communication)
    assert result == pytest.approx(brute_force(latencies, communication), rel=1e-9)


def test_equal_workers_drop_nothing_and_short_ones_may_have_fewer_micro_batches() -> None:
    equal = torch.full((3, 10, 4), 0.1, dtype=torch.float64)
    assert select_threshold(equal, 0.05) == math.inf
    ragged = equal.clone()
    ragged[0, :, 3] = math.nan
    assert 0.2 < select_threshold(ragged, 0.05) < 0.3  # the fourth of the others is worth less than it costs


def test_drop_after_is_refused_where_nothing_can_be_dropped(make_job: MakeJob) -> None:
    with pytest.raises(UserError, match=r"batch.drop_after: no worker has more than one micro-batch"):
        run(make_job('batch={size=6, micro=2, drop_after="1 s"}'), 3)
    with pytest.raises(UserError, match=r"batch.drop_after: oscars lets workers skip steps"):
        run(make_job('batch.drop_after="auto"', 'mixing={name="oscars"}'), 3)
    job = make_job('batch.drop_after="1 s"', 'plan={name="even"}', bigram())
    with pytest.raises(UserError, match=r"batch.drop_after: in a pipeline other stages wait"):
        planning.plan(job, clusters.local(2))
