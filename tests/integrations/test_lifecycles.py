"""Under gossip, DiLoCo and all-reduce, each framework evaluates, saves and resumes the mean model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

pytest.importorskip("accelerate")
pytest.importorskip("lightning")

from integrations import lifecycles
from integrations.lifecycles import BEST, EVERY, STEPS, Record
from wrapper.loops import Loops
from wrapper.oracles import assert_close, distance, mean_of, recorded_warnings, run

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("frameworks")]

MIXINGS: dict[str, dict[str, Any]] = {
    "gossip": {"mixing": "gossip"},
    "diloco": {"mixing": "diloco", "options": {"period": 5}},  # so that checkpoints fall within a round
    "all-reduce": {"mixing": "all-reduce"},
}


def quietly(rank: int, framework: str, *args: Any) -> Record:
    with recorded_warnings() as warned:
        record = getattr(lifecycles, f"in_{framework}")(rank, *args)
    assert not [text for text in warned if "replica" in text or "overlaps" in text], warned
    return record


def as_released(folder: Path) -> None:
    """Rewrite the per-process files as earlier releases wrote them: fewer keys, all tensors, and rank 0's optimizer."""
    for file in sorted(folder.rglob("*shoal-rank-*.pt")):
        found = torch.load(file, weights_only=True)
        if not found["optimizers"]:
            (shared,) = list(file.parent.glob("optimizer.*")) or [file.with_name(file.name.partition(".shoal")[0])]
            state = torch.load(shared, weights_only=True)
            found["optimizers"] = state.get("optimizer_states", [state])
        training = {key: found["training"][key] for key in ("peers", "mixing", "steps", "memory")}
        released = {"model": found["model"], "optimizers": found["optimizers"], "training": training}
        first = torch.load(file.with_name(file.name.replace("rank-1", "rank-0")), weights_only=True)
        torch.save(_filled(released, first), file)


def _filled(value: Any, first: Any) -> Any:
    """`value` with the first process's tensors, or else zeros, in the place of omitted ones."""
    if isinstance(value, dict):
        return {key: _filled(each, first[key]) for key, each in value.items()}
    if isinstance(value, torch.Tensor) and value.is_meta:
        return torch.zeros_like(first, device="cpu") if first.is_meta else first
    return value


@pytest.mark.parametrize("mixing", [pytest.param("gossip", marks=pytest.mark.slow), "diloco", "all-reduce"])
@pytest.mark.parametrize("framework", ["trainer", "accelerate", "lightning"])
def test_train_evaluate_keep_the_best_resume_and_save(
    loops: Loops, tmp_path: Path, framework: str, mixing: str
) -> None:
    settings = {**MIXINGS[mixing], "drift_alarm": 9.0}
    whole: list[Record] = run(loops, 2, quietly, framework, str(tmp_path), settings, None)
    means = {step: mean_of([record.local[step] for record in whole]) for step in range(EVERY, STEPS + 1, EVERY)}
    for step in means:
        assert (distance(whole[0].local[step], whole[1].local[step]) > 1e-4) == (mixing != "all-reduce")
    last = means[STEPS if framework == "lightning" else BEST]  # the others load their best checkpoint
    for record in whole:
        for step, mean in means.items():
            assert_close(record.evaluated[step], mean)
            assert_close(record.in_callback[step], mean)
        assert f"checkpoint-{BEST}" in record.best_path
        assert_close(record.best, means[BEST])
        assert_close(record.at_end, last)
        assert_close(record.saved, last)

    checkpoint = whole[0].best_path.replace(f"checkpoint-{BEST}", f"checkpoint-{EVERY}")
    for released in (False, True) if mixing == "diloco" else (False,):
        if released:
            as_released(tmp_path)
        resumed = run(loops, 2, quietly, framework, str(tmp_path), settings, checkpoint)
        for before, after in zip(whole, resumed, strict=True):
            assert list(after.local) == list(range(EVERY + 1, STEPS + 1))
            assert_close(after.local[STEPS], before.local[STEPS], atol=0)
            assert_close(after.saved, before.saved, atol=0)

    if mixing == "all-reduce":
        ddp, _ = run(loops, 2, quietly, framework, str(tmp_path / "ddp"), None, None)
        assert_close(whole[0].local[STEPS], ddp.local[STEPS], atol=0)
        assert_close(whole[0].saved, ddp.saved, atol=0)
