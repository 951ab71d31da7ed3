"""Members with lean state train together with others."""

import weakref
from dataclasses import replace

import pytest
import torch

from elastic.test_group_optimizers import MUON
from runtime.worker import hosted
from runtime.worker.hosted import Members
from runtime.worker.test_adaptive import FAST, homes, plan_of
from shoal.core.plan import Segment
from shoal.elastic.replicas.tuning import Tuner
from shoal.mixing.deltas import flat_range, streaming
from shoal.mixing.deltas.agreed import AGREED
from shoal.mixing.deltas.streaming import StreamedDeltas
from shoal.runtime.loop import run
from shoal.runtime.loop.consensus import MeanModel
from shoal.runtime.loop.epoch_loop import Training
from shoal.simulation.virtual.faults import Crash

pytestmark = pytest.mark.system

PLACEMENTS = {"p0000": "lean", "p0001": "resident", "p0002": {"name": "lean", "offload_weights": True}, "p0003": "lean"}


@pytest.fixture(autouse=True)
def placements(monkeypatch):
    def placed(world, job, plan, **options):
        return work(
            world,
            job,
            plan.with_memory_settings(0, Segment(name="", device="", memory=PLACEMENTS[world.me])),
            **options,
        )

    work = hosted.work
    monkeypatch.setattr(hosted, "work", placed)
    monkeypatch.setattr(
        "shoal.mixing.pricing.prices.steps_per_exact_step", lambda *_, **__: 1.0
    )  # so that all take part


def test_the_agreed_weights_stay_identical_through_undone_rounds_and_a_failure(make_job, monkeypatch, tmp_path):
    def note(mixing):
        weights = torch.cat([block.mixing_state[AGREED] for block in mixing.blocks]).view(torch.int32)
        by_version.setdefault((mixing.world.members.epoch, mixing.blocks[0].shared_version), {})[mixing.world.me] = (
            weights
        )
        return weights

    def applying(mixing, round_, arrived):
        before = note(mixing)
        apply(mixing, round_, arrived)
        replaced = torch.cat([values for *_, values in mixing.replaced(1)] or [torch.empty(0)])
        if len(replaced):
            assert torch.equal(replaced.view(torch.int32), before[round_.piece.start :][: round_.piece.numel])
        mixing._undo(mixing._applied.pop())
        assert torch.equal(note(mixing), before)
        mixing._in_flight.appendleft(round_)
        apply(mixing, round_, arrived)
        note(mixing)

    by_version = {}
    apply = StreamedDeltas._apply
    monkeypatch.setattr(StreamedDeltas, "_apply", applying)
    monkeypatch.setattr(streaming, "LARGE_MODEL", 0)
    monkeypatch.setattr(flat_range, "SLAB", 1024)
    cluster = homes(4, FAST)
    job = make_job(*MUON, "batch={size=8, micro=8}", "run.steps=16", "run.eval_every=4", "run.keep_best=true")
    members = Members(job, plan_of(job), cluster, tmp_path)
    session = members.run(cluster.peers, Crash("p0003", step=8))
    assert not session.errors
    assert len({epoch for epoch, _ in by_version}) > 1
    assert sum(len(noted) >= 3 for noted in by_version.values()) > 10
    for noted in by_version.values():
        first, *others = noted.values()
        assert all(torch.equal(first, other) for other in others)
    models = [members.exported(peer) for peer in cluster.peers[:3]]
    assert all(torch.equal(model[name], tensor) for model in models for name, tensor in models[0].items())


def test_an_evaluation_holds_the_agreed_weights_only_during_its_epoch(make_job, monkeypatch, tmp_path):
    def shares_agreed_weights(mean):
        trained = dict(mean._model.named_parameters())
        return any(p.data_ptr() != trained[name].data_ptr() for name, p in mean.parameters.items())

    async def refreshing(mean, step):
        distance = await refresh(mean, step)
        if shares_agreed_weights(mean):
            means[mean._world.me] = mean
        return distance

    async def beginning(training):
        if (earlier := means.pop(training.world.me, None)) is not None:
            held.append(shares_agreed_weights(earlier))
        await begin(training)

    means = {}
    held = []
    refresh = MeanModel.refresh
    begin = Training.begin
    monkeypatch.setattr(MeanModel, "refresh", refreshing)
    monkeypatch.setattr(Training, "begin", beginning)
    cluster = homes(3, FAST)
    job = make_job(*MUON, "batch={size=6, micro=6}", "run.steps=10", "run.eval_every=4")
    assert not Members(job, plan_of(job), cluster, tmp_path).run(cluster.peers, Crash("p0002", step=8)).errors
    assert held and not any(held)


def test_the_undo_log_of_a_large_model_is_freed_when_the_next_epoch_begins(make_job, monkeypatch, tmp_path):
    async def ending(mixing, t):
        if mixing.world.me == "p0000":
            epochs.add(mixing.world.members.epoch)
            used.add(mixing)
            counts.append(len(used))
        await end(mixing, t)

    epochs = set()
    used = weakref.WeakSet()
    counts = []
    end = StreamedDeltas.end
    monkeypatch.setattr(StreamedDeltas, "end", ending)
    monkeypatch.setattr(run, "LARGE_BYTES", 0)
    cluster = homes(3, FAST)
    job = make_job(*MUON, "batch={size=6, micro=6}", "run.steps=10", "run.eval_every=4")
    assert not Members(job, plan_of(job), cluster, tmp_path).run(cluster.peers, Crash("p0002", step=6)).errors
    assert len(epochs) > 1 and set(counts) == {1}


def test_a_group_with_a_lean_member_sums_only_exact_gradients(make_job, monkeypatch, tmp_path):
    def listing(tuner, shares, group):
        offered = [*methods(tuner, shares, group)]
        if len(shares) > 1:
            own.update(method.description for method in offered)
            resident.update(method.description for method in methods(replace(tuner, lean=frozenset()), shares, group))
        return offered

    own = set()
    resident = set()
    methods = Tuner._methods
    monkeypatch.setattr(Tuner, "_methods", listing)
    cluster = homes(2, FAST)
    job = make_job(*MUON, "mixing={name='adaptive'}", "run.steps=2")
    Members(job, plan_of(job), cluster, tmp_path).run(cluster.peers)
    assert {each for each in own if "local steps" not in each} == {"exact gradients"} != own
    assert "gradients in int8, applied one step late" in resident
