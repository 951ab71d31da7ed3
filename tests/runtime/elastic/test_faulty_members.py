"""One faulty member cannot ruin the model: simulated groups with real losses, and mocks of broken machines."""

import math
from dataclasses import dataclass, replace

import pytest
import torch

from runtime.worker.hosted import Members
from runtime.worker.test_adaptive import FAST, RUN, homes, plan_of, train
from shoal.errors import Diverged
from shoal.mixing import _bounds
from shoal.mixing._delta_exchange import OneHop, TwoHops
from shoal.mixing._delta_messages import SIGN_BYTES
from shoal.mixing._deltas import StreamedDeltas
from shoal.mixing.adaptive import Adaptive
from shoal.runtime.worker import work
from shoal.simulation.virtual.faults import Arrive, Crash, Freeze
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

A, B, C, D = (f"p{k:04d}" for k in range(4))
LINK = (0.002, 1e7)
STREAMING = (*RUN, "mixing.period=2", "run.log_every=8")
EIGHT = (*STREAMING, "mixing.period=4", "batch.size=48", "batch.micro=8")
SET_ASIDE = "whose deltas or updates keep being far too large or not finite"


@dataclass
class Fault:
    """Makes the `part` of `peer` so many `times` as large while `is_on`. As `noise`, its signs are random.

    Args:
        part: "deltas" or "updates" as they are sent, or its learning "rate".
    """

    peer: str
    part: str
    times: float
    noise: bool = False
    is_on: bool = True

    def inject(self, patch):
        generator = torch.Generator().manual_seed(0)

        def broken(rows):
            rows = rows.clone()
            magnitudes = rows[:, SIGN_BYTES:].flatten().clone().view(torch.float32)
            rows[:, SIGN_BYTES:] = (self.times * magnitudes).view(torch.uint8).view(len(rows), -1)
            if self.noise:
                rows[:, :SIGN_BYTES].random_(256, generator=generator)
            return rows

        def break_deltas(start):
            def starting(exchange, t, piece, own):
                is_broken = self._affects(exchange._world) and own.samples
                return start(exchange, t, piece, replace(own, rows=broken(own.rows)) if is_broken else own)

            return starting

        def constructing(mixing, *arguments, **options):
            construct(mixing, *arguments, **options)
            take = mixing._outer_step.take
            if self._affects(mixing.world):
                mixing._outer_step.take = lambda *given: broken(take(*given))

        async def updating(mixing, block, t):
            block.lr *= self.times if self._affects(mixing.world) else 1
            await update(mixing, block, t)

        construct = StreamedDeltas.__init__
        update = StreamedDeltas.update
        if self.part == "deltas":
            for exchange in (OneHop, TwoHops):
                patch.setattr(exchange, "start", break_deltas(exchange.start))
        elif self.part == "updates":
            patch.setattr(StreamedDeltas, "__init__", constructing)
        else:
            patch.setattr(StreamedDeltas, "update", updating)

    def _affects(self, world):
        return self.is_on and world.me == self.peer


def loss_of(played):
    """The held-out loss of the final model, which all members that have trained to the end must have."""
    assert len({outcome.digest for outcome in played.stayed}) == 1
    return played.stayed[0].eval_loss


def notes(reports, peer):
    return [report.fields["text"] for to, report in reports if to == peer and report.kind in ("note", "refused")]


def workers(played, peer=B):
    """Those of each epoch, as `peer` has logged them."""
    choices = [event.fields for event in played.simulation.traces[peer].events if event.kind == "synchronisation"]
    return [[worker for worker, share in choice["shares"].items() if share] for choice in choices]


def require_cheaper_than_absence(played, fewer, faulty):
    """A group of `fewer` members has had at least as much time, and yet has the higher loss."""
    assert played.outcomes[B].seconds <= fewer.seconds
    assert loss_of(played) < loss_of(fewer)
    first, *_, last = workers(played)
    assert len(first) == len(fewer.outcomes) + 2
    assert last == [peer for peer in first if peer != faulty]
    for peer in first:
        assert any(text.startswith(f"no samples for {faulty}, {SET_ASIDE}") for text in notes(played.told, peer))


@pytest.fixture(scope="module")
def two(make_job):
    return train(make_job(*STREAMING, "run.steps=22"), homes(2, LINK))


@pytest.fixture(scope="module")
def six(make_job):
    return train(make_job(*EIGHT, "run.steps=56"), homes(6, LINK))


@pytest.mark.parametrize("fault", [Fault(C, "deltas", 1000, noise=True), Fault(A, "updates", math.nan)], ids=repr)
def test_a_faulty_one_of_four_costs_less_than_the_absence_of_two(make_job, monkeypatch, two, fault):
    fault.inject(monkeypatch)
    played = train(make_job(*STREAMING, "run.steps=32"), homes(4, LINK))
    require_cheaper_than_absence(played, two, fault.peer)
    assert any(text.startswith(f"{fault.peer} sent what cannot be averaged") for text in notes(played.told, B))


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [
        *(
            Fault(peer, part, times, noise)
            for part in ("deltas", "updates")
            for peer, times in ((A, 10), (C, 1000))
            for noise in (False, True)
        ),
        Fault(C, "rate", 10),
    ],
    ids=repr,
)
def test_a_faulty_one_of_eight_costs_less_than_the_absence_of_two(make_job, monkeypatch, six, fault):
    fault.inject(monkeypatch)
    require_cheaper_than_absence(train(make_job(*EIGHT, "run.steps=64"), homes(8, LINK)), six, fault.peer)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["deltas", "updates"])
def test_without_bounds_such_a_fault_ruins_the_model(make_job, monkeypatch, part):
    monkeypatch.setattr(_bounds, "MULTIPLE", math.inf)
    Fault(C, part, 1000, noise=True).inject(monkeypatch)
    played = train(make_job(*STREAMING, "run.divergence_limit=0"), homes(4, LINK))
    assert loss_of(played) > math.log(256)


def test_of_two_the_later_one_is_bounded_although_it_is_first_by_name(make_job, monkeypatch):
    Fault(A, "deltas", 1000).inject(monkeypatch)
    played = train(make_job(*STREAMING, "run.steps=40"), homes(2, LINK), Crash(A, at=0.5), Arrive(A, at=1.0))
    assert workers(played)[-2:] == [[A, B], [B]]
    assert any(SET_ASIDE in text for text in notes(played.told, B))


@pytest.fixture
def welcomes_newcomers(monkeypatch):
    """So few steps would not repay a newcomer, and so small a batch not the owners' flattening."""
    monkeypatch.setattr("shoal.mixing.prices.Deltas._outer_step_s", lambda method, group: 0.0)
    monkeypatch.setattr("shoal.mixing.prices.steps_per_exact_step", lambda options, **settings: 1.0)


@pytest.mark.usefixtures("welcomes_newcomers")
@pytest.mark.parametrize("is_repaired", [False, True])
def test_a_faulty_host_gets_the_final_model_and_trains_again_if_it_is_restarted(
    make_job, monkeypatch, tmp_path, is_repaired
):
    fault = Fault(A, "deltas", 1000, noise=True)
    fault.inject(monkeypatch)

    def repair(peer, report):
        if is_repaired and report.kind == "note" and SET_ASIDE in report.fields["text"]:
            fault.is_on = False

    job = make_job(*STREAMING, "run.steps=48")
    members = Members(job, plan_of(job), homes(3, LINK), tmp_path, on_report=repair)
    session = members.run((A, B, C), *([Crash(A, at=2.6), Arrive(A, at=2.9)] if is_repaired else []))
    assert sum(SET_ASIDE in text for text in notes(session.reports, B)) == 1
    assert bool(session.fields(B, "step")[-1]["flops"].get(A)) == is_repaired
    members.check_exports((A, B, C))


def test_under_summed_gradients_only_the_member_whose_gradient_is_not_finite_ends(make_job, monkeypatch):
    async def updating(mixing, block, t):
        if mixing.world.me == C:
            block.own_sum = block.g.fill_(math.nan).sum()
        await update(mixing, block, t)

    update = Adaptive.update
    monkeypatch.setattr(Adaptive, "update", updating)
    job = make_job(*RUN, "run.steps=12", "run.max_bad_steps=3")
    simulation = Simulation(homes(3, FAST), open=True, threads=1, peer_deadline=0.5, wait_deadline=20.0)
    ends = simulation.run(lambda world: work(world, job, plan_of(job)), return_exceptions=True)
    assert isinstance(ends[C], Diverged)
    assert ends[A].step == 12 and ends[A].digest == ends[B].digest
    assert ends[A].eval_loss < loss_of(train(make_job(*RUN, "run.steps=6"), homes(1, FAST)))


@pytest.mark.parametrize(
    ("speeds", "settings"),
    [
        pytest.param((1, 1 / 4, 1 / 2, 1), ("run.steps=48",), id="four"),
        *(
            pytest.param(
                (1, 1 / 12, 1 / 6, 1 / 3, 1 / 12, 1 / 2, 1, 1 / 6),
                (*EIGHT, "run.steps=96", optimizer),
                id=f"eight with {optimizer}",
                marks=pytest.mark.slow,
            )
            for optimizer in ("optimizer.lr=3e-3", "optimizer.lr=3e-2", 'optimizer={name="sgd", lr=0.5}')
        ),
    ],
)
@pytest.mark.usefixtures("welcomes_newcomers")
def test_sound_members_of_unequal_speeds_are_never_suspected_nor_newcomers(make_job, monkeypatch, speeds, settings):
    def counting(bounds, *arguments, **options):
        count(bounds, *arguments, **options)
        assert not bounds.suspects

    count = _bounds.Bounds._count
    monkeypatch.setattr(_bounds.Bounds, "_count", counting)
    cluster = homes(len(speeds), LINK, speed=dict(enumerate(speeds)))
    *_, late, last = cluster.peers
    changes = Arrive(late, at=1.5), Arrive(last, at=3.0), Freeze(B, at=5.0, seconds=0.4)
    played = train(make_job(*STREAMING, *settings), cluster, *changes, first=len(speeds) - 2)
    assert workers(played, A)[-1] == [*cluster.peers]
    assert not [report for _, report in played.told if report.kind == "refused"]
