"""A faulty minority cannot ruin the model: simulated groups with real losses, and mocks of broken machines."""

import math
import string
from random import Random

import pytest
import torch

from elastic.broken import Fault
from runtime.worker.hosted import Members
from runtime.worker.test_adaptive import FAST, RUN, homes, plan_of, train
from shoal.data.tokenizer import save_bytes
from shoal.elastic.closing import FINISHED_APART
from shoal.elastic.replicas.layout import ReplicaLayout
from shoal.errors import Diverged
from shoal.mixing.adaptive import Adaptive
from shoal.mixing.deltas import bounds
from shoal.mixing.deltas.suspicion import FEWEST_ROUNDS, Suspicion
from shoal.runtime.loop.divergence import FAILED_ALONE
from shoal.runtime.step.trainer import Trainer
from shoal.runtime.worker import work
from shoal.simulation.virtual.faults import Arrive, Crash, Freeze, Partition
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

A, B, C, D, E = (f"p{k:04d}" for k in range(5))
LINK = (0.002, 1e7)
SLOW_MERGES = (0.002, 1e5)
STREAMING = (*RUN, "mixing.period=2", "run.log_every=8")
UNWATCHED = (*STREAMING, "run.divergence_limit=0")
"""A faulty member does not end itself."""
SEVEN = (*UNWATCHED, "batch.size=42", "batch.micro=7")
EIGHT = (*STREAMING, "mixing.period=4", "batch.size=48", "batch.micro=8")
SET_ASIDE = "whose deltas, updates or losses are far from the others'"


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
    with pytest.MonkeyPatch.context() as patch:
        welcome_newcomers(patch)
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
@pytest.mark.usefixtures("welcomes_newcomers")
def test_a_faulty_one_of_eight_costs_less_than_the_absence_of_two(make_job, monkeypatch, six, fault):
    fault.inject(monkeypatch)
    require_cheaper_than_absence(train(make_job(*EIGHT, "run.steps=64"), homes(8, LINK)), six, fault.peer)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["deltas", "updates"])
def test_without_bounds_such_a_fault_ruins_the_model(make_job, monkeypatch, part):
    monkeypatch.setattr(bounds, "MULTIPLE", math.inf)
    Fault(C, part, 1000, noise=True).inject(monkeypatch)
    played = train(make_job(*STREAMING, "run.divergence_limit=0"), homes(4, LINK))
    assert loss_of(played) > math.log(256)


@pytest.fixture(scope="module")
def three(make_job):
    return train(make_job(*SEVEN, "run.steps=40"), homes(3, LINK))


@pytest.mark.parametrize(
    ("members", "part", "cut_off"),
    [
        pytest.param(6, "rate", (), id="rates"),
        pytest.param(6, "rate", ((C, E),), id="rates, cut off together"),
        pytest.param(6, "rate", ((C,), (E,)), id="rates, cut off apart", marks=pytest.mark.slow),
        pytest.param(7, "deltas", (), id="noise among seven"),
        pytest.param(6, "updates", (), id="updates", marks=pytest.mark.slow),
    ],
)
@pytest.mark.usefixtures("welcomes_newcomers")
def test_two_faulty_members_cost_less_than_three_absences(make_job, monkeypatch, three, members, part, cut_off):
    for peer in (C, E):
        Fault(peer, part, 1000, noise=True).inject(monkeypatch)
    cuts = [Partition(cut_off, 1.5, 2.0)] if cut_off else []
    played = train(make_job(*SEVEN, "run.steps=52"), homes(members, LINK), *cuts)
    first, *_, last = workers(played)
    assert len(first) == members
    assert last == [peer for peer in first if peer not in (C, E)]
    assert played.outcomes[B].seconds <= three.seconds
    assert loss_of(played) < loss_of(three)


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(Fault(C, "rate", 1000), id="named before it is cut off"),
        pytest.param(Fault(C, "rate", 1000, at=1.5), id="breaks while it is cut off"),
        pytest.param(Fault(C, "embeddings", 1, at=1.5), id="computes garbage while it is cut off"),
        pytest.param(Fault(A, "rate", 1000, at=2.5), id="breaks just before a sound one returns"),
    ],
)
def test_a_faulty_members_own_parameters_are_never_averaged_in(make_job, monkeypatch, fault):
    fault.inject(monkeypatch)
    played = train(make_job(*STREAMING, "run.steps=48"), homes(4, LINK), Partition(((C,),), 0.8, 2.0))
    assert loss_of(played) < 3.35


def test_nor_are_those_of_a_member_that_it_has_spoilt_while_both_were_cut_off(make_job, monkeypatch):
    Fault(A, "rate", 1000, at=1.5).inject(monkeypatch)
    played = train(make_job(*UNWATCHED, "run.steps=48"), homes(4, LINK), Partition(((A, B),), 0.8, 2.0))
    assert max(played.losses([B], 4)) > 10
    assert loss_of(played) < 3.5


def test_a_model_that_it_has_finished_alone_is_not_the_runs_result(make_job, monkeypatch, tmp_path):
    Fault(C, "rate", 1000).inject(monkeypatch)
    job = make_job(*UNWATCHED, "run.steps=48")
    members = Members(job, plan_of(job), homes(3, LINK, speed={0: 0.8, 1: 0.8, 2: 2}), tmp_path)
    session = members.run((A, B, C), Partition(((C,),), 0.7, 6.5), keep_s=60.0)
    assert FINISHED_APART in notes(session.reports, C)
    assert session.outcomes[A].eval_loss < 3.5
    members.check_exports((A, B))


def test_a_member_that_was_named_before_it_was_cut_off_is_set_aside_soon_after_its_return(make_job, monkeypatch):
    Fault(C, "rate", 1000).inject(monkeypatch)
    played = train(make_job(*UNWATCHED, "run.steps=64"), homes(4, LINK), Partition(((C,),), 0.9, 1.0))
    assert workers(played) == [[A, B, C, D], [A, B, D]] * 2
    *_, returned, set_aside = played.choices
    assert set_aside["step"] - returned["step"] < FEWEST_ROUNDS


@pytest.mark.parametrize("is_vetted", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_faulty_host_that_gets_further_alone_does_not_replace_the_model(make_job, monkeypatch, is_vetted):
    if not is_vetted:
        monkeypatch.setattr(ReplicaLayout, "mask_suspect_reports", lambda layout, reports: reports)
    Fault(A, "rate", 1000, at=1.5).inject(monkeypatch)
    cluster = homes(4, SLOW_MERGES, speed={0: 4})
    played = train(make_job(*UNWATCHED, "run.steps=64"), cluster, Partition(((A,),), 0.8, 1.8))
    assert (loss_of(played) < 3.3) == is_vetted


def test_of_two_the_later_one_is_bounded_although_it_is_first_by_name(make_job, monkeypatch):
    Fault(A, "deltas", 1000).inject(monkeypatch)
    played = train(make_job(*STREAMING, "run.steps=40"), homes(2, LINK), Crash(A, at=0.5), Arrive(A, at=1.0))
    assert workers(played)[-2:] == [[A, B], [B]]
    assert any(SET_ASIDE in text for text in notes(played.told, B))


@pytest.fixture
def welcomes_newcomers(monkeypatch):
    welcome_newcomers(monkeypatch)


def welcome_newcomers(patch):
    """So few steps would not repay a newcomer, and so small a batch not the owners' flattening."""
    patch.setattr("shoal.mixing.pricing.prices.Deltas._outer_step_s", lambda method, group: 0.0)
    patch.setattr("shoal.mixing.pricing.prices.steps_per_exact_step", lambda options, **settings: 1.0)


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


@pytest.mark.parametrize(("first_step", "is_lasting", "steps"), [(0, True, 12), (1, True, 24), (1, False, 24)])
def test_a_member_whose_gradient_is_not_finite_takes_the_others_model_and_ends_if_that_recurs(
    make_job, monkeypatch, first_step, is_lasting, steps
):
    """One that has never had a finite gradient ends at once."""
    reports = []

    def retries():
        return sum(report.fields.get("text") == FAILED_ALONE for report in reports)

    async def updating(mixing, block, t):
        if mixing.world.me == C and t >= first_step and (is_lasting or not retries()):
            block.own_sum = block.g.fill_(math.nan).sum()
        await update(mixing, block, t)

    update = Adaptive.update
    monkeypatch.setattr(Adaptive, "update", updating)
    job = make_job(*RUN, f"run.steps={steps}", "run.max_bad_steps=3")
    simulation = Simulation(homes(3, FAST), open=True, threads=1, peer_deadline=0.5, wait_deadline=20.0)
    ends = simulation.run(lambda world: work(world, job, plan_of(job), tell=reports.append), return_exceptions=True)
    assert retries() == first_step
    assert isinstance(ends[C], Diverged) if is_lasting else ends[C].digest == ends[A].digest
    assert ends[A].step == steps and ends[A].digest == ends[B].digest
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
    def counting(suspicion, *arguments, **options):
        count(suspicion, *arguments, **options)
        assert not suspicion.suspects

    count = Suspicion.count
    monkeypatch.setattr(Suspicion, "count", counting)
    cluster = homes(len(speeds), LINK, speed=dict(enumerate(speeds)))
    *_, late, last = cluster.peers
    changes = Arrive(late, at=1.5), Arrive(last, at=3.0), Freeze(B, at=5.0, seconds=0.4)
    played = train(make_job(*STREAMING, *settings), cluster, *changes, first=len(speeds) - 2)
    assert workers(played, A)[-1] == [*cluster.peers]
    assert not [report for _, report in played.told if report.kind == "refused"]


def two_kinds_of_text(patch, folder):
    """The setting of a corpus from which two members get only random symbols, and the others only sentences."""

    def samples(trainer, t, route=None):
        third = len(trainer.pipeline.loaded.corpus.train) // 3
        return [2 * third * (trainer.world.me in (B, E)) + sample % third for sample in drawn(trainer, t, route)]

    drawn = Trainer.samples
    patch.setattr(Trainer, "samples", samples)
    sentences = "".join(f"line {n}: {n * n % 97} fish swim\n" for n in range(1000))
    (folder / "text.txt").write_text(sentences + "".join(Random(0).choices(string.punctuation, k=len(sentences))))
    return f'data.files=["{folder.as_posix()}/text.txt"]'


def adapter(folder):
    """The setting of a small pretrained model with LoRA."""
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 32, "intermediate_size": 48, "num_attention_heads": 2, "num_hidden_layers": 1}
    torch.manual_seed(1)
    config = transformers.AutoConfig.for_model("llama", vocab_size=256, **sizes)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    save_bytes(folder)
    return f'model={{pretrained="{folder.as_posix()}", adapt={{name="lora", rank=16}}}}'


@pytest.mark.parametrize("has_adapter", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["all", "lora"])
@pytest.mark.usefixtures("welcomes_newcomers")
def test_sound_members_with_other_data_are_never_set_aside_nor_named(make_job, monkeypatch, tmp_path, has_adapter):
    settings = [two_kinds_of_text(monkeypatch, tmp_path), "run.steps=48", "run.eval_every=8", "batch.size=24"]
    if has_adapter:
        settings.append(adapter(tmp_path / "model"))
    cluster = homes(6, LINK, speed={0: 2, 2: 1.5})
    played = train(make_job(*STREAMING, *settings), cluster, Arrive(cluster.peers[-1], at=1.0), first=5)
    assert played.choices[-1]["mixing"]["momentum"]
    assert workers(played, A)[-1] == [*cluster.peers]
    assert not [text for text in notes(played.told, A) if not text.startswith("synchronisation")]
    if not has_adapter:
        assert played.losses([B], 8)[-1] > 1.2 * played.losses([A], 8)[-1]
