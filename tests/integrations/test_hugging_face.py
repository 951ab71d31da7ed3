"""The decentralised Trainer matches a plain loop that implements the algorithm by hand."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

pytest.importorskip("accelerate")
pytest.importorskip("transformers")

from integrations import hf_loops
from integrations.hf_loops import STEPS, Values
from wrapper.loops import Loops
from wrapper.runners import apart

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("frameworks")]

GOSSIP = {"mixing": "gossip", "topology": "one-peer-exponential"}


def close(a: Values, b: Values, what: object) -> None:
    for name, value in a.items():
        torch.testing.assert_close(value, b[name], rtol=0, atol=1e-10, msg=f"{what} {name}")


def equal(a: Values, b: Values) -> bool:
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


@pytest.mark.parametrize("settings", [GOSSIP, {"mixing": "all-reduce"}], ids=lambda s: s["mixing"])
def test_the_trainer_trains_by_the_mixing(loops: Loops, tmp_path: Path, settings: dict[str, str]) -> None:
    found = loops.run(2, hf_loops.trained, str(tmp_path), settings)
    assert not [ending for ending in found if isinstance(ending, Exception)], found
    expected = hf_loops.reference([seen for _, seen, *_ in found], settings.get("topology"))
    for rank, (after, seen, evaluated, end, logged) in enumerate(found):
        assert [line["step"] for line in logged] == [3, 6]
        for line in logged:
            distance = apart([other[0][line["step"] - 1] for other in found], list(end))
            assert (line["eval_consensus_distance"], line["eval_drift"]) == pytest.approx(distance, rel=1e-6)
        assert len(after) == STEPS and not torch.equal(seen[0][0]["input_ids"], found[1 - rank][1][0][0]["input_ids"])
        for t, values in enumerate(after):
            close(values, expected[t][rank], (rank, t))
        middle = {name: (v + found[1 - rank][0][-1][name]) / 2 for name, v in after[-1].items()}
        close(end, middle, "the end")
        close(evaluated[-1], middle, "what was evaluated")
    saved = hf_loops.GPT2LMHeadModel.from_pretrained(tmp_path / "end", dtype=torch.float64)
    assert equal(hf_loops.values(saved), found[0][3])


@pytest.mark.parametrize("settings", [GOSSIP, pytest.param({"mixing": "all-reduce"}, marks=pytest.mark.slow)])
def test_resuming_gives_the_same_bits(loops: Loops, tmp_path: Path, settings: dict[str, str]) -> None:
    whole, cut = tmp_path / "whole", tmp_path / "cut"
    first = loops.run(2, _with, hf_loops.trained, str(whole), settings, {"dropout": 0.1})
    loops.run(2, _with, hf_loops.trained, str(cut), settings, {"dropout": 0.1, "max_steps": STEPS})
    again = loops.run(
        2, _with, hf_loops.trained, str(cut), settings, {"dropout": 0.1, "resume": str(cut / "checkpoint-3")}
    )
    for a, b in zip(first, again, strict=True):
        assert len(b[0]) == STEPS - 3
        for x, y in zip(a[0][3:], b[0], strict=True):
            assert equal(x, y)
        assert equal(a[3], b[3])


def test_passes_may_be_in_16_bits(loops: Loops, tmp_path: Path) -> None:
    """Under the Trainer's `bf16` and Accelerate's `mixed_precision`: parameters and mixes stay in 32.

    On some processors a last bit decides how a pass rounds, and moves a parameter or two out of tens of thousands.
    """
    (plain,) = loops.run(1, _with, hf_loops.trained, str(tmp_path / "plain"), None, {"bf16": True})
    (alone,) = loops.run(1, _with, hf_loops.trained, str(tmp_path / "alone"), GOSSIP, {"bf16": True})
    assert all(equal(a, b) for a, b in zip(alone[0], plain[0], strict=True))
    two = loops.run(2, _with, hf_loops.trained, str(tmp_path / "two"), GOSSIP, {"bf16": True})
    own = loops.run(2, hf_loops.accelerated, "gossip", True)
    for found in (two, own):
        expected = hf_loops.reference([seen for _, seen, *_ in found], GOSSIP["topology"], bf16=True)
        apart = []
        for rank, (after, *_) in enumerate(found):
            for t, values in enumerate(after):
                for name, value in values.items():
                    assert value.dtype == torch.float32
                    apart.append((value - expected[t][rank][name]).abs().flatten())
        off = torch.cat(apart)
        assert (off > 1e-6).double().mean() < 1e-3 and off.max() < 2e-5


def test_another_number_of_processes_goes_on_from_the_mean(loops: Loops, tmp_path: Path) -> None:
    two = loops.run(2, hf_loops.trained, str(tmp_path), GOSSIP)
    (alone,) = loops.run(1, _with, hf_loops.trained, str(tmp_path), GOSSIP, {"resume": str(tmp_path / "checkpoint-3")})
    assert len(alone[0]) == STEPS - 3
    start = hf_loops.values(hf_loops.GPT2LMHeadModel.from_pretrained(tmp_path / "checkpoint-3", dtype=torch.float64))
    close(start, {name: (v + two[1][0][2][name]) / 2 for name, v in two[0][0][2].items()}, "the checkpoint")


def test_another_training_may_follow_an_error_and_take_the_place_of_an_older_one(loops: Loops, tmp_path: Path) -> None:
    """Files of the older one's processes would be resumed from."""
    both = [f"shoal-rank-{k}-of-2.pt" for k in range(2)]
    assert loops.run(2, hf_loops.trained_again, str(tmp_path)) == [(both, ["shoal-direct"], True)] * 2


def test_one_process_is_the_plain_trainer(loops: Loops, tmp_path: Path) -> None:
    (plain,) = loops.run(1, hf_loops.trained, str(tmp_path / "plain"), None)
    for settings in (GOSSIP, {"mixing": "all-reduce"}):
        (ours,) = loops.run(1, hf_loops.trained, str(tmp_path / settings["mixing"]), settings)
        assert all(equal(a, b) for a, b in zip(ours[0], plain[0], strict=True))


@pytest.mark.parametrize(
    ("settings", "options", "words"),
    [
        (GOSSIP, {"auto_find_batch_size": True}, "args.auto_find_batch_size"),
        (GOSSIP, {"fsdp": "full_shard"}, "args.fsdp"),
        ({"mixing": "ad-psgd"}, {}, "even while the framework evaluates the mean"),
    ],
)
def test_what_cannot_work_is_refused(
    loops: Loops, tmp_path: Path, settings: dict[str, Any], options: dict[str, Any], words: str
) -> None:
    (told,) = loops.run(1, _with, hf_loops.trained, str(tmp_path), settings, options)
    assert words in str(told)


@pytest.mark.parametrize("found", [{"is_deepspeed_enabled": True}, {"n_gpu": 2}])
def test_what_this_machine_cannot_have_is_refused(loops: Loops, tmp_path: Path, found: dict[str, Any]) -> None:
    """As if it had: DeepSpeed, several GPUs in one process."""
    (told,) = loops.run(1, hf_loops.pretended, str(tmp_path), found)
    assert "UserError" in told and ("args.deepspeed" in told or "one process has 2 GPUs" in told)


@pytest.mark.parametrize("mixing", ["gossip", pytest.param("all-reduce", marks=pytest.mark.slow)])
def test_a_loop_of_ones_own_with_accelerate(loops: Loops, mixing: str) -> None:
    found = loops.run(2, hf_loops.accelerated, mixing)
    assert not [ending for ending in found if isinstance(ending, Exception)], found
    topology = "one-peer-exponential" if mixing == "gossip" else None
    expected = hf_loops.reference([seen for _, seen in found], topology)
    for rank, (after, _) in enumerate(found):
        for t, values in enumerate(after):
            close(values, expected[t][rank], (rank, t))


def _with(rank: int, loop: object, folder: str, settings: object, options: dict[str, object]) -> object:
    return loop(rank, folder, settings, **options)  # type: ignore[operator]
