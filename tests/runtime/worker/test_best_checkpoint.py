"""Every kind of run keeps the model that had the lowest held-out loss, and stops when its patience is used up."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from runtime.worker.hosted import Members, Session, fill_disk
from runtime.worker.test_own_trouble import A, B, C, members_of
from runtime.worker.test_pooled_faults import plans_once
from shoal.analysis.report import Progress, summarize
from shoal.core import loading
from shoal.core.state import best, checkpoint, rotation
from shoal.core.world import World
from shoal.elastic import best_model as sharing
from shoal.errors import Notice
from shoal.export.export import FILE, chosen, export
from shoal.job import Job
from shoal.runtime.loop import evaluation
from shoal.runtime.step.compute import fetch
from shoal.runtime.worker import RunFolder
from shoal.simulation.virtual.faults import Arrive, Crash

pytestmark = pytest.mark.system

__all__ = ["plans_once"]

D = "p0003"
BEST_STEP = 4
SETTINGS = ("run.steps=12", "run.eval_every=2", "run.keep=1", "run.checkpoint_every=0", "run.eval_batches=2")
KINDS = ["all-reduce", "private", "pooled", "diloco", "gossip"]
MakeJob = Callable[..., Job]


def overfit(patch: pytest.MonkeyPatch, after: int = BEST_STEP) -> None:
    """The held-out loss is lowest after this step, where it is also the real one."""
    evaluate = evaluation._evaluate

    async def with_penalty(trainer: Any, step: int, *arguments: Any, **options: Any) -> Any:
        result = await evaluate(trainer, step, *arguments, **options)
        loss, weight, *rest = result.sums
        return replace(result, sums=[loss + 10 * abs(step - after) * weight, weight, *rest])

    patch.setattr(evaluation, "_evaluate", with_penalty)


def best_model(members: Members, peer: str) -> dict[str, torch.Tensor]:
    with pytest.warns(Notice, match=f"using step {BEST_STEP}, which did best"):
        stored = chosen(members.root / peer / "checkpoints", None)
    export(members.job, stored, members.root / peer / "best")
    return load_file(members.root / peer / "best" / FILE)


def check_same_result(members: Members, session: Session) -> None:
    """All members export one model, and their summaries name its step, although they have recorded no metrics."""
    first, *others = (best_model(members, peer) for peer in session.outcomes)
    for model in others:
        torch.testing.assert_close(model, first, rtol=0, atol=0)
    for peer, outcome in session.outcomes.items():
        folder = RunFolder(members.root / peer)
        summary = summarize(Progress(), name="", folder=folder, world="joined", outcomes={peer: outcome}, command="")
        assert f"was lowest at step {BEST_STEP} " in "".join(summary.lines())
        assert summary.best_checkpoint == str(checkpoint.step_folder(folder.checkpoints, BEST_STEP))


def ends(session: Session) -> set[tuple[int, bool]]:
    assert not session.errors
    return {(outcome.step, outcome.stopped) for outcome in session.outcomes.values()}


@pytest.mark.parametrize("kind", KINDS)
def test_every_member_exports_the_model_that_was_evaluated_as_the_best(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    overfit(monkeypatch)
    members = members_of(kind, make_job, tmp_path, *SETTINGS, "run.keep_best=true")
    session = members.run((A, B, C))
    assert ends(session) == {(12, False)}
    assert [members.saved(peer) for peer in (A, B, C)] == [[BEST_STEP, 12]] * 3
    first, *others = (best_model(members, peer) for peer in (A, B, C))
    for model in others:
        torch.testing.assert_close(model, first, rtol=0, atol=0)
    loaded = loading.load(members.job)
    loaded.model.load_state_dict(first)
    batch = fetch(loaded, members.job, torch.device("cpu"), range(2 * members.job.batch.micro), train=False)
    total, count = loaded.loss(loaded.model.eval(), batch)
    (reported,) = [fields["loss"] for fields in session.fields(A, "eval") if fields["step"] == BEST_STEP]
    assert (total / count).item() == pytest.approx(reported, rel=1e-5)


@pytest.mark.parametrize("kind", KINDS)
def test_a_run_stops_early_although_its_leader_fails_and_gives_the_result_to_late_members(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    overfit(monkeypatch)
    members = members_of(kind, make_job, tmp_path, *SETTINGS, "run.patience=2")
    assert ends(members.run((A, B, C), Crash(A, step=7))) == {(8, False)}
    later = members.run((C,), Arrive(A, 2.0), Arrive(D, 4.0), serving={C}, leaves={C: 8.0})
    assert ends(later) == {(8, False)} and len(later.outcomes) == 3
    assert [members.saved(peer)[-1] for peer in (A, B, C, D)] == [8] * 4
    check_same_result(members, later)


@pytest.mark.parametrize("kind", ["all-reduce", "private", "pooled", "spare"])
def test_a_member_that_joins_after_the_best_step_gets_only_its_weights_at_the_end(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    overfit(monkeypatch)
    members = members_of(kind.replace("spare", "pooled"), make_job, tmp_path, *SETTINGS, "run.keep_best=true")
    members.with_job(members.job.with_values({"run.steps": 6})).run((A, B, C))
    session = members.run((A, B, C, D) if kind == "spare" else (A, B, D))
    assert ends(session) == {(12, False)}
    if kind in ("pooled", "spare"):
        assert (D in session.fields(D, "plan")[-1]["spares"]) == (kind == "spare")
    check_same_result(members, session)
    folder = tmp_path / D / "checkpoints"
    received = checkpoint.read_shard(checkpoint.find(folder, BEST_STEP), D).tensors
    assert {key.partition("/")[0] for key in received} <= {"model", "mixing.federated.global"}
    assert checkpoint.offers(folder, peers=[D], mine=D) == [12]
    if kind == "private":  # the sender's local model has not travelled
        own = checkpoint.read_shard(checkpoint.find(folder, 12), D).tensors
        assert all(torch.equal(received[key], own[key]) for key in own if key.startswith("model/"))


@pytest.mark.parametrize(("is_replaced", "expected"), [(False, BEST_STEP), (True, 8)])
def test_losses_on_replaced_private_data_of_the_same_size_are_not_compared(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_replaced: bool, expected: int
) -> None:
    overfit(monkeypatch)
    members = members_of("private", make_job, tmp_path, *SETTINGS, "run.keep_best=true")
    members.with_job(members.job.with_values({"run.steps": 6})).run((A, B))
    text = (members.job.base / members.job.data.files[0]).read_text()
    (tmp_path / "revised.txt").write_text(text.swapcase() if is_replaced else text)
    members.with_job(members.job.with_values({"data.files": [str(tmp_path / "revised.txt")]})).run((A, B))
    with pytest.warns(Notice, match=f"using step {expected}, which did best"):
        chosen(tmp_path / A / "checkpoints", None)


@pytest.mark.parametrize("trouble", ["full disk", "failed sender", "another model of that step"])
def test_trouble_with_the_best_model_does_not_fail_the_run(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    overfit(monkeypatch)
    members = members_of("all-reduce", make_job, tmp_path, *SETTINGS, "run.keep_best=true")
    members.with_job(members.job.with_values({"run.steps": 6})).run((A, B))
    send = sharing._send

    async def stall_at_first_sender(world: World, *arguments: Any) -> None:
        if world.me == A:
            await world.sleep(100.0)
        await send(world, *arguments)

    if trouble == "full disk":
        fill_disk(monkeypatch, tmp_path / D, lambda step: step == BEST_STEP)
    elif trouble == "failed sender":
        monkeypatch.setattr(sharing, "_send", stall_at_first_sender)
    else:
        members.with_job(members.job.with_values({"run.steps": BEST_STEP})).run((D,))
    session = members.run((A, B, D), Crash(A, at=10.0))
    assert ends(session) == {(12, False)}
    if trouble == "full disk":
        assert "the best model could not be saved" in session.fields(D, "note")[-1]["text"]
        with pytest.warns(Notice, match="no checkpoint of it; using step 12; .*--serve"):
            assert chosen(tmp_path / D / "checkpoints", None).step == 12
    else:
        assert session.fields(D, "note")[-1]["text"].endswith(B if trouble == "failed sender" else "2 members")
        check_same_result(members, session)


@pytest.mark.parametrize("kind", ["all-reduce", "pooled"])
def test_a_resumed_run_remembers_its_best_step(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    overfit(monkeypatch)
    members = members_of(kind, make_job, tmp_path, *SETTINGS, "run.patience=1")
    assert ends(members.run((A, B, C))) == {(6, False)}
    patient = members.with_job(members.job.with_values({"run.patience": 3}))
    assert ends(patient.run((A, B, C))) == {(10, False)}
    assert members.saved(B) == [BEST_STEP, 6, 10]  # the run had finished after six


def test_patience_alone_is_enough(make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    overfit(monkeypatch)
    members = members_of("all-reduce", make_job, tmp_path, "run.steps=40", "run.eval_every=0", "run.patience=1")
    assert ends(members.run((A, B))) == {(8, False)}


@pytest.mark.quick
def test_losses_are_compared_only_on_the_same_data() -> None:
    first = best.updated(None, 2, {"a": (10.0, 5), "b": (90.0, 5)})
    assert first is not None
    assert best.updated(first, 4, {"a": (11.0, 5)}) == replace(first, evaluated=4)  # b has left
    assert best.updated(first, 4, {"a": (9.0, 5), "c": (500.0, 5)}).step == 4
    assert best.updated(first, 4, {"a": (99.0, 6)}).step == 4  # its data has changed
    assert best.updated(first, 4, {"a": (float("nan"), 5)}) == replace(first, evaluated=4)
    assert best.updated(None, 2, {"a": (float("inf"), 5)}) is None


@pytest.mark.quick
def test_the_newest_checkpoint_is_used_until_an_evaluation_is_worse_and_the_best_is_deleted_last(
    tmp_path: Path,
) -> None:
    def save(step: int, record: best.Best) -> None:
        shard = checkpoint.write_shard(tmp_path, step, "a", {"model/w": torch.zeros(1)}, {}, {})
        checkpoint.commit(tmp_path, step, [shard], best.as_meta(record))

    record = best.Best(step=2, evaluated=2, losses={"": (1.0, 1)})
    save(2, record)
    save(3, record)
    assert chosen(tmp_path, None).step == 3
    save(4, replace(record, evaluated=4))
    assert chosen(tmp_path, 4).step == 4
    assert rotation.make_room(tmp_path) and checkpoint.committed(tmp_path) == [2, 4]
    assert rotation.make_room(tmp_path) and checkpoint.committed(tmp_path) == [4]


@pytest.mark.quick
def test_the_newest_of_equal_evaluations_is_best_but_uses_up_patience() -> None:
    kept = None
    for step, rewards in ((4, 0.1 + 0.2 + 0.3), (8, 0.6), (12, 0.6), (16, 0.5)):
        kept = best.in_meta(best.as_meta(best.updated(kept, step, {"": (-rewards, 3)})))
    assert best.preferred_step(kept, 16) == 12
    assert kept.steps_without_gain == 12
