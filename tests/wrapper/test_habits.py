"""Unusual loops and models: steps without a batch, momentum encoders, unregistered tensors, late closures."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from wrapper import habit_loops, user_loops
from wrapper.loops import Loops

pytestmark = pytest.mark.system


@pytest.mark.parametrize(("scaled", "zeros"), [(False, False), (False, True), (True, False)])
def test_a_process_without_a_batch_clips_and_unscales_the_same_mean(loops: Loops, scaled: bool, zeros: bool) -> None:
    (model,), _ = user_loops.build("plain")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for t in range(3):
        x, y = user_loops.Place(0, 1 if t != 1 else 2, [], []).batch(t)
        optimizer.zero_grad()
        (100 * nn.functional.mse_loss(model(x), y)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
    for found, mean, drift, said in loops.run(2, habit_loops.idle, scaled, zeros, True):
        assert drift == 0.0 and not said
        for mine, middle, expected in zip(found, mean, model.parameters(), strict=True):
            assert torch.equal(mine, middle)
            torch.testing.assert_close(mine, expected.detach(), rtol=0, atol=1e-10)


def test_replicas_that_have_come_apart_are_averaged_and_it_is_said(loops: Loops) -> None:
    (one, mean, drift, said), (other, *_, silent) = loops.run(2, habit_loops.idle, False, False, False)
    assert not torch.equal(one[0], other[0]) and drift > 1e-4
    for a, b, middle in zip(one, other, mean, strict=True):
        torch.testing.assert_close(middle, (a + b) / 2, rtol=0, atol=1e-14)
    assert len(said) == 1 and "differ between processes" in said[0] and "average_gradients()" in said[0]
    assert not silent


@pytest.mark.parametrize("mixing", ["gossip", "all-reduce"])
def test_an_optimizer_that_the_wrapper_does_not_know_is_refused(loops: Loops, mixing: str) -> None:
    for said in loops.run(2, habit_loops.stranger, mixing):
        assert "'1.weight' is trained by an optimizer that the wrapper was not given" in said


@pytest.mark.parametrize("mixing", ["gossip", "all-reduce"])
def test_the_mean_has_all_that_a_model_has(loops: Loops, mixing: str) -> None:
    """A follower of the trained weights, a complex buffer, one that passes replace, a temperature, extra state, and
    a tensor with a graph."""
    for one, other in zip(*loops.run(2, habit_loops.odd, mixing), strict=True):
        for mine, mean, temperature, passes in (one, other):
            for name in ("online.weight", "target.weight"):
                middle = (one[0][name] + other[0][name]) / 2
                torch.testing.assert_close(mean[name], middle, rtol=0, atol=1e-15)
            torch.testing.assert_close(mean["turns"], torch.polar(torch.ones(3), torch.arange(3.0)))
            assert mean["_extra_state"] == mine["_extra_state"] and temperature == 0.5 ** (mine["_extra_state"] - 1)
            assert passes == int(mine["passes"]) == int(mean["passes"])


@pytest.mark.parametrize(
    ("case", "words"),
    [
        ("closure that comes late", "at parameters that it has changed"),
        ("copied", "its .module"),
        ("saved", "its .module"),
        ("mean of one", "equally often and in order"),
        ("two steps", "processes would resume from different steps"),
    ],
)
def test_mistakes_are_named(loops: Loops, case: str, words: str) -> None:
    assert words in loops.run(2, habit_loops.told, case)[0]


def test_after_an_error_model_and_optimizer_are_plain_ones(loops: Loops) -> None:
    one, other = loops.run(2, habit_loops.again)
    assert all(torch.isfinite(p).all() for p in (*one, *other))


@pytest.mark.parametrize(
    ("mixing", "options", "own"),
    [
        ("all-reduce", {}, False),
        ("all-reduce", {"codec": "int8"}, True),
        ("power-sgd", {"rank": 1}, True),
        ("gossip", {}, True),
    ],
)
def test_what_a_codec_has_left_out_is_each_processes_own(loops: Loops, mixing: str, options: Any, own: bool) -> None:
    """So one checkpoint for all would lose it."""
    for asked, remembers in loops.run(2, habit_loops.one_file, mixing, options):
        assert asked == own and remembers == (own and mixing != "gossip")


def test_a_topology_may_be_a_table_and_the_order_of_options_is_free(loops: Loops) -> None:
    table = {"name": "matrices", "steps": [[[0.5, 0.5], [0.5, 0.5]]]}
    assert loops.run(2, habit_loops.shaped, table, {"order": "adapt-then-combine", "codec": "none"}) == [0.0, 0.0]
    for error in loops.run(2, habit_loops.shaped, "matrices", {}):
        assert "one of steps and file is needed" in str(error)


def test_from_gossip_to_all_reduce_replicas_are_equal(loops: Loops) -> None:
    """Their Adams have seen different gradients, and would drive them apart."""
    (one, said), (other, _) = loops.run(2, habit_loops.switched)
    assert all(torch.equal(a, b) for a, b in zip(one, other, strict=True))
    assert len(said) == 1 and "2 processes, gossip" in said[0]


def test_parameters_look_as_if_they_had_memory_of_their_own(loops: Loops, tmp_path: Path) -> None:
    """safetensors, and Accelerate with it, take those that share a storage for tied ones and write one of them."""
    names = sorted(user_loops.build("plain")[0][0].state_dict())
    assert loops.run(2, habit_loops.written, str(tmp_path)) == [(names, names)] * 2


def test_two_models_may_share_what_one_of_them_trains(loops: Loops) -> None:
    (one, said), (other, _) = loops.run(2, habit_loops.shared)
    assert all(torch.equal(a, b) for a, b in zip(one, other, strict=True))
    assert "'0.weight' is trained by another" in said


def test_rounding_differences_between_cpus_are_accepted(loops: Loops) -> None:
    """Differences in the last bits of float32 are tolerated; 1 % in one layer is not."""
    assert loops.run(2, habit_loops.rounded, 1e-7) == [(0.0, 0), (0.0, 0)]
    (drift, said), (same, silent) = loops.run(2, habit_loops.rounded, 1e-2)
    assert drift == same == pytest.approx(0.005, rel=0.1) and (said, silent) == (1, 0)


def test_passes_inside_another_one_are_one_exchange(loops: Loops) -> None:
    """Re-entrant checkpointing of layers that only some processes use: `p.grad` is the mean when the outermost pass
    ends, for as many bytes as without."""
    (plain, sent), _ = loops.run(2, habit_loops.segments, False)
    for found, bytes_sent in loops.run(2, habit_loops.segments, True):
        assert bytes_sent == sent
        for one, other in zip(found, plain, strict=True):
            torch.testing.assert_close(one, other, rtol=0, atol=1e-14)
