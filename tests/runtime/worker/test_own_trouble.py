"""A member's full disk, failure or slow link costs the other members of an elastic run no checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from runtime.worker import test_elastic_run as replicas
from runtime.worker import test_pooled_faults as pools
from runtime.worker.hosted import Members, Session, fill_disk
from runtime.worker.test_pooled_faults import plans_once
from shoal.core.state import checkpoint, rotation
from shoal.core.world import Peer
from shoal.elastic.stages import placement
from shoal.job import Job
from shoal.runtime.loop.checkpointing import Saver
from shoal.runtime.loop.epoch_loop import Training
from shoal.simulation.virtual.faults import Arrive, Crash
from soak import some

pytestmark = pytest.mark.system

__all__ = ["plans_once"]

A, B, C = "p0000", "p0001", "p0002"
FEDERATED = 'mixing={name="federated", period=2, bucket="4 KiB"}'
EVERY_SECOND = ("run.steps=6", "run.checkpoint_every=2")


def members_of(kind: str, make_job: Callable[..., Job], root: Path, *settings: str) -> Members:
    """Three members that train for six steps, and save every second one."""
    if kind == "pooled":
        job = make_job(*pools.RUN, *settings)
        three = replace(pools.CLUSTER, devices=pools.CLUSTER.devices[:3])
        return Members(job, placement.planned(job, three), pools.CLUSTER, root)
    mixing = (FEDERATED, "data.private=true") if kind == "private" else (replicas.MIXINGS[kind],)
    job = make_job(*replicas.RUN, *mixing, *EVERY_SECOND, *settings)
    return Members(job, replicas.planned(job, 3), replicas.crowd(5), root)


def check_only_failure(session: Session, full: Peer) -> None:
    assert [*session.errors] == [full]
    assert "the last checkpoint could not be saved" in str(session.errors[full])
    (warning,) = [(peer, report.fields) for peer, report in session.reports if report.kind == "unsaved"]
    assert (warning[0], warning[1]["step"]) == (full, 4)
    assert "No space left on device" in warning[1]["text"]


@pytest.mark.parametrize(
    ("kind", "full", "hosted"),
    [
        ("all-reduce", A, True),
        ("all-reduce", A, False),
        ("all-reduce", B, False),
        ("private", A, False),
        ("private", B, True),
        ("pooled", A, False),
        ("pooled", C, False),
    ],
)
def test_full_disk_costs_only_its_member_the_checkpoints(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, full: Peer, hosted: bool
) -> None:
    members = members_of(kind, make_job, tmp_path)
    monkeypatch.setattr("shoal.elastic.stages.replication.goes_to_all", lambda job, step, best: True)
    fill_disk(monkeypatch, tmp_path / full, lambda step: step > 2)
    session = members.run((A, B, C), hosted=hosted)
    check_only_failure(session, full)
    for peer in (A, B, C):
        assert members.saved(peer) == ([2] if peer == full else [2, 4, 6])
    members.check_exports(session.outcomes)


@pytest.mark.parametrize("kind", ["all-reduce", "pooled"])
def test_member_saves_again_once_its_disk_has_room(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    members = members_of(kind, make_job, tmp_path)
    fill_disk(monkeypatch, tmp_path / B, lambda step: step < 6)
    session = members.run((A, B, C))
    assert not session.errors and len(session.fields(B, "unsaved")) == 1
    members.check_exports((A, B, C))


def test_older_checkpoints_make_room_for_the_last_one(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = members_of("all-reduce", make_job, tmp_path)
    fill_disk(monkeypatch, tmp_path / B, lambda step: len(members.saved(B)) > 1)
    assert not members.run((A, B, C)).errors
    assert (members.saved(A), members.saved(B)) == ([2, 4, 6], [4, 6])


@pytest.mark.parametrize(("full", "failing"), [(B, A), (B, C), (A, B)])
def test_pool_with_a_full_disk_survives_another_members_failure(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full: Peer, failing: Peer
) -> None:
    """Each shard has one copy here, so the copies must avoid the full disk."""
    members = members_of("pooled", make_job, tmp_path)
    fill_disk(monkeypatch, tmp_path / full, lambda step: True)
    session = members.run((A, B, C), Crash(failing, step=5), hosted=False)
    (healthy,) = session.outcomes
    assert session.fields(healthy, "plan")[1]["step"] in (2, 4)
    assert members.saved(healthy)[-1] == 6


def test_pool_that_stops_keeps_the_stage_of_a_full_disk(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = members_of("pooled", make_job, tmp_path, "run.checkpoint_every=0")
    seconds = replace(members, root=tmp_path / "undisturbed").run((A, B), hosted=False).ended_at[A]
    fill_disk(monkeypatch, tmp_path / B, lambda step: True)
    stopped = members.run((A, B), leaves=dict.fromkeys((A, B), seconds / 2), hosted=False).outcomes[A]
    assert 0 < stopped.step < 6
    assert members.run((A,), Arrive(C, 0.01), hosted=False).fields(A, "plan")[0]["step"] == stopped.step


@pytest.mark.parametrize("slow", [A, B])
def test_last_checkpoint_does_not_wait_for_a_slow_member(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: Peer
) -> None:
    """All are killed while one of them has yet to write."""
    members = members_of("all-reduce", make_job, tmp_path, "run.checkpoint_every=0")
    save = Saver.save

    async def delayed(saver: Saver, step: int, progress: Any, **options: Any) -> None:
        if saver._world.me == slow:
            await saver._world.sleep(10.0)
        await save(saver, step, progress, **options)

    monkeypatch.setattr(Saver, "save", delayed)
    members.run((A, B, C), *(Crash(peer, at=5.0) for peer in (A, B, C)))
    members.check_exports({A, B, C} - {slow})


def test_failed_write_keeps_the_checkpoint_of_the_same_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoint.commit(tmp_path, 4, [checkpoint.write_shard(tmp_path, 4, A, {}, {"x": 1}, {})], {})
    fill_disk(monkeypatch, tmp_path, lambda step: True)
    with pytest.raises(OSError, match="No space"):
        checkpoint.write_shard(tmp_path, 4, A, {}, {"x": 2}, {})
    assert checkpoint.read_shard(checkpoint.find(tmp_path, 4), A).scalars == {"x": 1}


def test_no_room_is_made_at_the_cost_of_the_last_intact_checkpoint(tmp_path: Path) -> None:
    for step in (2, 4, 6):
        checkpoint.commit(tmp_path, step, [checkpoint.write_shard(tmp_path, step, A, {}, {}, {})], {})
    (checkpoint.step_folder(tmp_path, 6) / checkpoint.shard_name(A)).write_bytes(b"damaged")
    assert [rotation.make_room(tmp_path), rotation.make_room(tmp_path)] == [True, False]
    assert checkpoint.committed(tmp_path) == [4, 6]


def test_member_that_is_stopped_during_anothers_stall_saves_in_time(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = members_of("all-reduce", make_job, tmp_path, "run.checkpoint_every=0", 'run.stop_grace="6 s"')
    advance = Training.advance

    async def stalling(training: Training) -> None:
        if training.world.me == B and training.history.done == 3 and training.world.now() < 2.0:
            await training.world.sleep(15.0)
        await advance(training)

    monkeypatch.setattr(Training, "advance", stalling)
    session = members.run((A, B, C), leaves={A: 2.0})
    assert session.ended_at[A] < 2.0 + 6.0 and members.saved(A) == [3]
    members.check_exports((B, C))


@pytest.mark.parametrize("kind", ["all-reduce", "private", "pooled"])
@pytest.mark.parametrize("failing", some([A, B], 1))
def test_failure_during_the_last_checkpoint_leaves_the_others_their_model(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, failing: Peer
) -> None:
    members = members_of(kind, make_job, tmp_path)
    save = Saver.save

    async def delayed(saver: Saver, step: int, progress: Any, **options: Any) -> None:
        if saver._world.me == failing and step == 6:
            await saver._world.sleep(15.0)
        await save(saver, step, progress, **options)

    monkeypatch.setattr(Saver, "save", delayed)
    session = members.run((A, B, C), Crash(failing, at=10.0))
    members.check_exports({A, B, C} - {failing})
    for peer, outcome in session.outcomes.items():
        assert outcome.missing == (failing,)
        assert any(failing in wait["text"] and "checkpoint" in wait["text"] for wait in session.fields(peer, "waiting"))


def test_site_that_cannot_record_its_privacy_budget_releases_no_update(
    make_job: Callable[..., Job], tmp_path: Path
) -> None:
    members = members_of("private", make_job, tmp_path, "mixing.privacy={clip=0.1, noise=2.0, epsilon=20}")
    (tmp_path / B).mkdir()
    (tmp_path / B / "privacy").symlink_to("nowhere")
    session = members.run((A, B, C))
    assert "the privacy budget cannot be recorded" in str(session.errors[B])
    assert session.outcomes[A].member_rounds == {A: 3, B: 0, C: 3}
    members.check_exports((A, C))
