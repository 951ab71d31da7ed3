"""After a spike of the loss, or once the gradients are no longer finite, a run returns to a sound checkpoint."""

from __future__ import annotations

import gc
import json
import weakref
from collections.abc import Callable
from pathlib import Path

import pytest

from elastic.test_night import notes, three
from runtime.worker import test_federated_run as runs
from runtime.worker.hosted import Members
from runtime.worker.networks import bigram
from runtime.worker.spikes import Spike
from runtime.worker.test_own_trouble import A, B, C
from runtime.worker.test_pooled_faults import plans_once
from shoal.core.state import checkpoint
from shoal.errors import Diverged
from shoal.job import Job
from shoal.runtime.loop import returns
from shoal.runtime.step.setup import Executor
from shoal.runtime.worker import RunFolder
from shoal.simulation.virtual.faults import Arrive, Freeze, Partition

pytestmark = pytest.mark.system

__all__ = ["plans_once"]

MakeJob = Callable[..., Job]
STEPS = 60
SETTINGS = (f"run.steps={STEPS}", "run.log_every=5", "run.checkpoint_every=4", "run.eval_every=0", "run.sample=0")
SMALL = (bigram(), *SETTINGS, "batch={size=8, micro=8}", 'optimizer={name="adamw", lr=0.01}', "schedule.name=constant")
ONSET = range(22, 25)
RUIN = 3000.0
OVERFLOW = 1e30


def returned(texts: list[str]) -> list[str]:
    return [text for text in texts if "going back to" in text]


def saved(root: Path) -> list[int]:
    return checkpoint.committed(root / "checkpoints")


@pytest.mark.parametrize(
    ("workers", "times", "setting"),
    [
        (1, RUIN, "run.keep=1"),
        (1, OVERFLOW, "run.keep=1"),
        (2, RUIN, 'plan.name="even"'),
        (2, OVERFLOW, 'mixing.name="all-reduce"'),
        (2, RUIN, 'mixing={name="gossip", topology="ring"}'),
        (2, RUIN, 'mixing.name="zero"'),
    ],
)
def test_a_run_goes_back_and_on_with_other_samples(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, workers: int, times: float, setting: str
) -> None:
    job = make_job(*SMALL, setting)
    undisturbed = runs.simulate(job, workers)[0].or_raise().outcomes[A].eval_loss
    spike = Spike(ONSET, times).inject(monkeypatch)
    done, reports = runs.simulate(job, workers, tmp_path)
    (note,) = returned(runs.notes(reports))
    step = 8 if setting == "run.keep=1" else 12
    assert note.endswith(f"going back to the checkpoint of step {step}, and on with other samples")
    assert done.or_raise().outcomes[A].eval_loss == pytest.approx(undisturbed, rel=0.1)
    assert [report.kind for report in reports].count("start") == 1
    (rate, samples), (later_rate, later_samples) = spike.attempts(A, 23)
    assert rate == later_rate and not {*samples} & {*later_samples}
    assert saved(tmp_path)[-1] == STEPS


def test_the_spoilt_model_is_freed_before_the_next_is_loaded(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    models: list[weakref.ref] = []
    load = Executor.load

    def loading(executor: Executor):
        assert not [model for model in models if model() is not None]
        part = load(executor)
        models.append(weakref.ref(part.loaded.model))
        return part

    monkeypatch.setattr(Executor, "load", loading)
    Spike(ONSET, RUIN).inject(monkeypatch)
    gc.disable()
    try:
        for is_elastic in (False, True):
            models.clear()
            runs.simulate(make_job(*SMALL), 1, tmp_path / str(is_elastic), open=is_elastic)[0].or_raise()
            assert len(models) == 2
    finally:
        gc.enable()


@pytest.mark.parametrize("is_elastic", [False, True])
def test_a_spike_that_recurs_lowers_the_rate_and_then_fails_the_run_with_a_sound_checkpoint(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_elastic: bool
) -> None:
    job = make_job(*SMALL)
    spike = Spike(ONSET, 10 * RUIN, repeats=5).inject(monkeypatch)
    done, reports = runs.simulate(job, 2, tmp_path, open=is_elastic)
    with pytest.raises(
        Diverged, match=r"also after 4 returns; .* optimizer\.lr .*; the checkpoint of step 12 is sound"
    ):
        done.or_raise()
    assert [rate for rate, _ in spike.attempts(A, 22)] == [0.01, 0.01, 0.005, 0.0025, 0.00125]
    assert "0.125 times the learning rate" in returned(runs.notes(reports))[-1]
    assert saved(tmp_path)[-1] == 12
    resumed, _ = runs.simulate(job, 2, tmp_path, open=is_elastic, resume=True)
    assert resumed.or_raise().outcomes[A].eval_loss < 3 and spike.attempts(A, 22)[-1][0] == 0.01


@pytest.mark.parametrize("is_elastic", [False, True])
def test_a_rate_that_is_far_too_high_returns_to_step_0(make_job: MakeJob, is_elastic: bool) -> None:
    settings = (*SMALL, "run.steps=24", "optimizer.lr=300.0")
    done, reports = runs.simulate(make_job(*settings), 2, open=is_elastic)
    with pytest.raises(Diverged, match=r"the loss rose from 5\.\d+ .* optimizer\.lr = 300,.*no checkpoint was sound"):
        done.or_raise()
    assert all("going back to step 0" in text for text in returned(runs.notes(reports)))
    unwatched, _ = runs.simulate(make_job(*settings, "run.divergence_limit=0"), 2, open=is_elastic)
    assert {outcome.step for outcome in unwatched.or_raise().outcomes.values()} == {24}


@pytest.mark.parametrize(("times", "is_elastic"), [(RUIN, False), (RUIN, True), (OVERFLOW, False), (OVERFLOW, True)])
def test_a_run_does_not_finish_in_a_spike(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, times: float, is_elastic: bool
) -> None:
    Spike(range(34, 36), times).inject(monkeypatch)
    done, reports = runs.simulate(make_job(*SMALL, "run.steps=40"), 2, tmp_path, open=is_elastic)
    assert done.or_raise().outcomes[A].eval_loss < 3
    assert "step 24" in returned(runs.notes(reports))[0] and not (tmp_path / "set-aside").exists()


def test_training_on_keeps_the_finished_model(make_job: MakeJob, tmp_path: Path) -> None:
    runs.simulate(make_job(*SMALL, "run.steps=6", "run.keep=1"), 1, tmp_path)[0].or_raise()
    runs.simulate(make_job(*SMALL, "run.steps=30", "run.keep=1"), 1, tmp_path, resume=True)[0].or_raise()
    assert saved(tmp_path) == [6, 30]


def test_a_return_refunds_no_privacy_budget(make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("dp_accounting")
    mixing = 'mixing={name="federated", period=10, privacy={clip=1.0, noise=0.001, epsilon=1e9}}'
    Spike(ONSET, 10 * RUIN).inject(monkeypatch)
    done, reports = runs.simulate(make_job(*SMALL, mixing, "data.private=true", "run.steps=30"), 2, tmp_path)
    done.or_raise()
    assert len(returned(runs.notes(reports))) == 1
    ((_, releases),) = json.loads(RunFolder(tmp_path).ledger(A).read_text())["releases"]
    assert releases == 3 + 2


# ---------------------------------------------------------------------------------------------------------------- clubs


def club(kind: str, make_job: MakeJob, root: Path, *settings: str) -> Members:
    """A step takes about a twentieth of a second."""
    streaming = ('mixing={name="adaptive", period=2}', 'run.precision="float32"') if kind == "deltas" else ()
    return three("all-reduce" if streaming else kind, make_job, root, *SETTINGS, *streaming, *settings)


def check_sound(members: Members, session, peers: tuple[str, ...] = (A, B, C)) -> None:
    assert not session.errors
    for peer in peers:
        assert not session.outcomes[peer].stopped and session.outcomes[peer].eval_loss < 6
    members.check_exports(peers)


def time_of(step: int, session) -> float:
    """When the host has first shown that step."""
    shown = zip(session.told_at, session.reports, strict=True)
    return next(at for at, (_, report) in shown if report.kind == "step" and report.fields["step"] >= step)


@pytest.mark.parametrize(("kind", "times"), [("deltas", OVERFLOW), ("pooled", RUIN), ("diloco", RUIN)])
def test_all_members_go_back_together(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, times: float
) -> None:
    members = club(kind, make_job, tmp_path)
    spike = Spike(ONSET, times).inject(monkeypatch)
    session = members.run((A, B, C))
    check_sound(members, session)
    (note,) = {text for peer in (A, B, C) for text in returned(notes(session, peer))}
    assert "the checkpoint of step" in note and all(note in notes(session, peer) for peer in (A, B, C))
    (_, samples), (_, later_samples) = spike.attempts(A, 22)
    assert not {*samples} & {*later_samples}


@pytest.mark.parametrize("kind", ["all-reduce", "deltas"])
def test_a_member_that_sleeps_through_the_return_does_not_bring_the_spike_back(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """It wakes with more steps than the others have."""
    Spike(ONSET, RUIN).inject(monkeypatch)
    trial = club(kind, make_job, tmp_path / "trial").run((A, B, C))
    members = club(kind, make_job, tmp_path / "run")
    asleep_at = time_of(30, trial)
    session = members.run((A, B, C), Freeze(C, asleep_at, 2.2 * (time_of(40, trial) - asleep_at) + 0.15))
    check_sound(members, session)
    assert [len(returned(notes(session, peer))) for peer in (A, B, C)] == [1, 1, 1]


def test_a_joiner_judges_by_the_history_of_the_run(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It comes during the spike, and is then left alone with it."""
    Spike(ONSET, RUIN).inject(monkeypatch)
    trial = club("all-reduce", make_job, tmp_path / "trial").run((A, B))
    members = club("all-reduce", make_job, tmp_path / "run")
    at = time_of(25, trial)
    session = members.run((A, B), Arrive(C, at), leaves=dict.fromkeys((A, B), time_of(35, trial)))
    assert "going back to step 0" in returned(notes(session, C))[0]
    check_sound(members, session, (C,))


def test_a_member_that_spikes_while_it_is_cut_off_does_not_take_the_others_back(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spike = Spike(range(5, 8), RUIN, members=[C]).inject(monkeypatch)
    members = club("all-reduce", make_job, tmp_path, "run.steps=90")
    session = members.run((A, B, C), Partition(((C,),), 0.1, 6.0))
    check_sound(members, session)
    assert returned(notes(session, C)) and not returned(notes(session, A))
    assert len(spike.attempts(A, 20)) == 1


@pytest.mark.parametrize("kind", ["deltas", "pooled"])
def test_a_club_follows_its_organiser_to_an_earlier_checkpoint(make_job: MakeJob, tmp_path: Path, kind: str) -> None:
    members = club(kind, make_job, tmp_path, "run.steps=16", "run.keep=9")
    members.run((A, B, C))
    returns.order(RunFolder(tmp_path / A), 0 if kind == "pooled" else 8)
    session = members.run((A, B, C))
    check_sound(members, session)
    assert "the organiser has resumed" in returned(notes(session, B))[0]
    assert session.fields(B, "step")[0]["step"] < 16
    assert checkpoint.committed(tmp_path / B / "set-aside" / "1") == [16]
