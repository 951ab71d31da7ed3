"""A member whose losses are wrong is named, and counts in no figure that the members sum."""

import math

import pytest

from elastic.broken import Fault
from elastic.test_faulty_members import LINK, SET_ASIDE, STREAMING, A, B, C, D, loss_of, notes, workers
from runtime.worker.networks import NET
from runtime.worker.test_adaptive import homes, train
from shoal.runtime.loop.consensus import MeanModel
from shoal.runtime.loop.cross_check import CrossCheck, Probe, bounded_mean, majority_probe
from shoal.simulation.virtual.faults import Freeze

pytestmark = pytest.mark.system

EVALUATED = (*STREAMING, "run.steps=64", "run.eval_every=8")
NAMED = "computes a loss of"


def evaluations(played):
    return {fields["step"]: fields["loss"] for fields in played.reports("eval")}


def named(played):
    return [text.split()[0] for text in notes(played.told, B) if NAMED in text]


@pytest.fixture(scope="module")
def sound(make_job):
    return train(make_job(*EVALUATED, "run.keep_best=true"), homes(4, LINK))


def after_step(played, step):
    return played.ends[step - 1]


def test_a_card_that_computes_garbage_is_set_aside_and_does_not_pick_the_best_checkpoint(make_job, monkeypatch, sound):
    Fault(C, "embeddings", 1, at=after_step(sound, 42)).inject(monkeypatch)
    played = train(make_job(*EVALUATED, "run.patience=1"), homes(4, LINK))
    assert named(played) == [C]
    assert any(text.startswith(f"no samples for {C}, {SET_ASIDE}") for text in notes(played.told, B))
    assert workers(played) == [[A, B, C, D], [A, B, D]]
    assert evaluations(played) == pytest.approx(evaluations(sound), abs=0.03)
    assert played.outcomes[B].step == 64  # it would have ended at the first evaluation that was not the best


def test_the_last_evaluation_is_repeated_on_all_batches_without_it(make_job, monkeypatch, sound):
    Fault(A, "embeddings", 1, at=after_step(sound, 64)).inject(monkeypatch)
    played = train(make_job(*EVALUATED, "run.keep_best=true"), homes(4, LINK))
    assert named(played) == [A]
    assert played.outcomes[B].digest == sound.outcomes[B].digest
    assert loss_of(played) == pytest.approx(loss_of(sound), rel=1e-6)


@pytest.mark.parametrize("size", [1, pytest.param(math.nan, marks=pytest.mark.slow)])
def test_an_evaluation_that_nobody_waits_for_leaves_out_its_batches(make_job, monkeypatch, sound, size):
    Fault(C, "embeddings", size, at=after_step(sound, 44)).inject(monkeypatch)
    played = train(make_job(*EVALUATED), homes(4, LINK))
    assert named(played) == [C]
    assert workers(played)[-1] == [A, B, D]
    assert evaluations(played) == pytest.approx(evaluations(sound), abs=0.1)


def test_the_reported_training_loss_is_that_of_the_sound_members(make_job, monkeypatch):
    Fault(C, "rate", 1000).inject(monkeypatch)
    played = train(make_job(*STREAMING, "run.steps=16"), homes(4, LINK))
    assert min(played.losses([C], 8)) > 20
    assert [fields["loss"] for fields in played.reports("step")] == pytest.approx(played.losses([A, B, D], 8))


def test_its_running_statistics_are_left_out_of_the_model(make_job, monkeypatch):
    def adopting(mean):
        own.append(float(mean._model.blocks[0].norm.running_var.max()))
        adopt(mean)
        final.append(float(mean._model.blocks[0].norm.running_var.max()))

    own = []
    final = []
    adopt = MeanModel.adopt
    monkeypatch.setattr(MeanModel, "adopt", adopting)
    Fault(C, "rate", 1e4).inject(monkeypatch)
    train(make_job(*STREAMING, *NET, "run.steps=12"), homes(3, LINK))
    *sound, faulty = sorted(own)
    assert faulty > 1000 * max(sound)
    assert max(final) <= max(sound)


def test_nobody_is_named_if_the_models_loss_is_random(make_job, monkeypatch):
    for peer in (A, B, C):
        Fault(peer, "embeddings", 30 if peer == C else 0.01).inject(monkeypatch)
    played = train(make_job(*STREAMING, "run.steps=24", "run.eval_every=4"), homes(3, LINK))
    assert len(evaluations(played)) == 6
    assert not named(played)


def test_a_member_that_has_stalled_is_not_compared_on_other_weights(make_job, monkeypatch):
    def judging(check, probes):
        versions.append({probe.version for probe in probes.values()})
        return judge(check, probes)

    versions = []
    judge = CrossCheck.judge
    monkeypatch.setattr(CrossCheck, "judge", judging)
    job = make_job(*STREAMING, "run.steps=400", "run.eval_every=8", "optimizer.lr=0.01")
    played = train(job, homes(4, LINK), Freeze(C, at=0.8, seconds=0.45), last_step=32)
    assert max(map(len, versions)) > 1
    assert not named(played)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("losses", "machines", "expected"),
    [
        ((3.0, 3.1, 9.0), "abc", 3.0),
        ((0.1, math.nan, 3.0, 3.0, 3.0), "abcde", 3.0),
        ((3.0, 3.0, 9.0, 9.0), "abcd", None),
        ((1.0, 3.0, 9.0), "abc", None),
        ((9.0, 9.0, 9.0, 3.0, 3.0), "aaabc", 3.0),
    ],
)
def test_the_usual_probe_is_one_with_which_most_machines_agree(losses, machines, expected):
    probes = {f"p{k}": Probe(loss, targets=100) for k, loss in enumerate(losses)}
    usual = majority_probe(probes, dict(zip(probes, machines, strict=True)))
    assert (usual and usual.loss) == expected


@pytest.mark.quick
@pytest.mark.parametrize(
    ("sums", "expected"),
    [
        ([(1.0, 10), (20.0, 10), (0.0, 0), (3.0, 10)], 0.8),
        ([(30.0, 10), (1e4, 10), (math.nan, 10), (60.0, 20), (30.0, 10)], 3.0),
        ([(math.inf, 10)] * 3, math.inf),
        ([(0.0, 0)] * 3, None),
    ],
)
def test_a_mean_loss_leaves_out_only_what_is_far_above_most(sums, expected):
    assert bounded_mean(sums) == expected
