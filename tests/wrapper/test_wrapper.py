"""The wrapper's names, checkpoints, evaluation, process groups and error messages."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from ports import free_port
from wrapper import runners, user_loops
from wrapper import wrapper_loops as loops_of
from wrapper.loops import Loops

pytestmark = pytest.mark.system


def test_state_dict_has_no_prefix_and_all_start_from_the_first(loops: Loops) -> None:
    """Frozen parameters and buffers are broadcast too."""
    (one, ok), (other, ok_too) = loops.run(2, loops_of.names)
    assert ok and ok_too
    assert all(torch.equal(one[name], other[name]) for name in one) and float(other["1.running_mean"].sum()) == 0.0


@pytest.mark.parametrize("mixing", ["gossip", "all-reduce"])
def test_resuming_gives_the_same_bits(loops: Loops, mixing: str) -> None:
    whole, cut = (loops.run(2, loops_of.resumed, mixing, at) for at in (0, 3))
    for a, b in zip(whole, cut, strict=True):
        assert all(torch.equal(a[name], b[name]) for name in a)


@pytest.mark.parametrize(("n", "mixing"), [(3, "choco"), (2, "all-reduce")])
def test_other_processes_or_another_mixing_start_from_the_mean(
    loops: Loops, tmp_path: Path, n: int, mixing: str
) -> None:
    """CHOCO preserves the workers' sum only if their estimates of each other agree."""
    (_, one, *_), (_, other, *_) = loops.run(2, loops_of.moved, str(tmp_path), False, "choco")
    found = loops.run(n, loops_of.moved, str(tmp_path), True, mixing)
    for name, value in one.items():
        mean = torch.stack([value, other[name], value][:n]).mean(0)
        assert not torch.equal(value, other[name])
        for begun, *_ in found:
            assert torch.equal(begun[name], found[0][0][name])
            torch.testing.assert_close(begun[name], mean, rtol=0, atol=1e-15)
        torch.testing.assert_close(torch.stack([end[name] for _, end, *_ in found]).mean(0), mean, rtol=0, atol=1e-14)
    assert [steps for *_, steps, _ in found] == [(5,)] * n
    assert [len(said) for *_, said in found] == [1] + [0] * (n - 1)
    assert (
        "saved with 2 processes, choco" in found[0][-1][0]
        and f"this run has {n} processes, {mixing}" in found[0][-1][0]
    )


def test_loading_in_mid_run_forgets_what_is_in_flight(loops: Loops) -> None:
    for first, second in loops.run(2, loops_of.reloaded):
        assert all(torch.equal(first[name], second[name]) for name in first)


def test_evaluation_needs_nobody_and_the_mean_disturbs_nothing(loops: Loops) -> None:
    """Before the first step, on one process only, and with nothing to revert."""
    expected = runners.lockstep(2, "plain", "one-peer-exponential")
    start = list(user_loops.build("plain")[0][0].parameters())
    found = loops.run(2, loops_of.evaluated)
    for rank, (first, mean, mine) in enumerate(found):
        assert all(torch.equal(a, b) for a, b in zip(first, start, strict=True))
        assert all(torch.equal(a, expected[rank][f"0.{name}"]) for a, name in zip(mine, _names(), strict=True))
        for a, b, c in zip(mean, found[0][2], found[1][2], strict=True):
            torch.testing.assert_close(a, (b + c) / 2, rtol=0, atol=1e-15)


@pytest.mark.parametrize("mixing", ["gossip", "all-reduce"])
def test_a_closure_is_a_pass_before_the_step(loops: Loops, mixing: str) -> None:
    for plain, closure, averaged in loops.run(2, loops_of.closed, mixing):
        for a, b, c in zip(plain, closure, averaged, strict=True):
            assert torch.equal(a, b) and torch.equal(a, c)


@pytest.mark.parametrize("inference", [False, True])
def test_the_model_itself_can_hold_the_mean_for_a_while(loops: Loops, inference: bool) -> None:
    """The training state is unchanged bit for bit, whatever the caller's autograd mode."""
    found = loops.run(2, loops_of.averaged, inference)
    trained = ["0.weight", "0.bias", "1.weight", "1.bias", "2.weight", "2.bias"]
    distance = runners.apart([found[0][0], found[1][0]], trained)
    for before, inside, after, steps, differ, apart, _ in found:
        assert steps == (3,) and differ and apart == pytest.approx(distance, rel=1e-9)
        for name, value in inside.items():
            assert torch.equal(before[name], after[name])
            if value.is_floating_point():
                middle = (found[0][0][name] + found[1][0][name]) / 2
                torch.testing.assert_close(value, middle, rtol=0, atol=1e-15)
    assert not torch.equal(found[0][0]["0.weight"], found[1][0]["0.weight"])
    assert [len(said) for *_, said in found] == [1, 0]  # once, by one
    assert "drifted apart by" in found[0][-1][0] and "lower the learning rate" in found[0][-1][0]


def _names() -> list[str]:
    return [name for name, _ in user_loops.build("plain")[0][0].named_parameters()]


def test_a_process_without_data_is_left_out_of_the_mean(loops: Loops) -> None:
    """A process without samples has no weight."""
    one, other = loops.run(2, loops_of.unequal_shares)
    (model,), (optimizer,) = user_loops.build("plain")
    for t in range(3):
        x, y = user_loops.Place(0, 1 if t != 1 else 2, [], []).batch(t)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
    for a, b, c in zip(one, other, model.parameters(), strict=True):
        assert torch.equal(a, b)
        torch.testing.assert_close(a, c.detach(), rtol=0, atol=1e-10)


def test_data_may_come_from_other_processes(loops: Loops) -> None:
    for a, b in zip(loops.run(2, loops_of.read, 0), loops.run(2, loops_of.read, 2), strict=True):
        assert all(torch.equal(x, y) for x, y in zip(a, b, strict=True))


def test_every_valid_token_weighs_the_same(loops: Loops) -> None:
    """Five tokens of loss 1 and one of loss 7 have the mean 2, not 4; the third process has none."""
    assert loops.run(3, loops_of.weighted, (5, 1, 0)) == [[2.0, None]] * 3


@pytest.mark.parametrize(
    ("case", "words"),
    [
        ("another model", "peers 'rank-0' and 'rank-1' differ in '0.weight': (9, 6) torch.float64 here, (8, 6)"),
        ("one more layer", "hold "),
        ("another dtype", "torch.float64 here, (9, 6) torch.float16 there"),
        ("frozen on one", "differ in '0.weight'"),
        ("mixing on one", "differ in 'the mixing'"),
        ("another model's optimizer", "holds a parameter of shape (9, 6) that is not in the model"),
        ("lazy", "'3.weight' has no shape yet: its layer takes it from the first input; run one forward pass"),
        ("wrapped", "already wrapped in DecentralizedDataParallel"),
        ("mixing", "did you mean 'gossip'?"),
        ("topology", "did you mean 'ring'?"),
        ("option", "options.speed"),
        ("its own optimizer", "implements AdamW itself"),
        ("its own optimizer, scaled", "GradScaler does not work with"),
        ("rests", "lets workers skip steps"),
        ("momentum", "has its own momentum"),
        ("changing", "changes from step to step"),
        ("state", "options.state"),
        ("keep", "options.keep"),
        ("skip", "options.skip"),
        ("bounded", "options.staleness"),
        ("two optimizers", "steps all parameters at once"),
        ("order", "options.order"),
        ("codec", "options.codec"),
        ("closure", "evaluates its closure twice"),
        ("inside averaged", "while the model holds the mean"),
        ("changed", "parameters were changed between steps, while an asynchronous algorithm"),
        ("cast", "has left its bucket"),
        ("weight", "batch_weight"),
        ("unfrozen", "holds a parameter of shape (2,) that is not in the model"),
    ],
)
def test_mistakes_are_named(loops: Loops, case: str, words: str) -> None:
    """On every process, before anything is averaged."""
    processes = 3 if case == "changing" else 2  # of two, all topologies are one
    for told in loops.run(processes, loops_of.said, case):
        assert told.startswith(("UserError", "PeerLost")) and words in told, told


@pytest.mark.parametrize(
    ("mixing", "topology", "options"),
    [
        ("ad-psgd", None, {"order": "fixed"}),
        ("ad-psgd", None, {"order": "random"}),
        ("hop", "complete", {"staleness": 20}),
    ],
)
@pytest.mark.parametrize("slow", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_slow_process_holds_up_nobody(
    loops: Loops, mixing: str, topology: str | None, options: dict[str, Any], slow: int
) -> None:
    """Averaging preserves a pair's sum, so the total equals the sum of all updates."""
    found = loops.run(4, loops_of.asynchronous, mixing, options, topology, slow)
    steps = loops_of.ASYNCHRONOUS_STEPS
    for name, begun in found[0][0].items():
        total = sum(end[name] for _, end, *_ in found)
        if mixing == "ad-psgd":
            torch.testing.assert_close(total, 4 * begun - 0.5 * (steps - 2) * (1 + 2 + 3 + 4), rtol=0, atol=1e-12)
        assert all(torch.equal(mean[name], found[0][2][name]) for _, _, mean, *_ in found)
    late = found[slow][3][steps - 4]
    assert all(done[-1] < late for rank, (*_, done, _) in enumerate(found) if rank != slow)
    assert all("mean_model()" in refused for *_, refused in found)


def test_a_process_group_or_a_device_mesh_says_who_trains_together(loops: Loops) -> None:
    found = loops.run(3, loops_of.grouped)
    assert [apart for apart, *_ in found] == [("rank-0", "rank-2"), ("rank-1",), ("rank-0", "rank-2")]
    assert [value for _, value, *_ in found] == [5.0, 6.0, 5.0]
    assert all(together == ("rank-0", "rank-1", "rank-2") for _, _, together, _ in found)
    assert all("2-D device mesh needs a wrapped or sharded model" in text for *_, text in found)


def test_processes_meet_where_their_process_group_did(loops: Loops, tmp_path: Path) -> None:
    """A store with an address, and one that is a file."""
    both = ("rank-0", "rank-1")
    for method in (f"tcp://127.0.0.1:{free_port()}", f"file://{tmp_path / 'store'}"):
        assert loops.run(2, loops_of.initialised, method) == 2 * [[(both, 3.0), (both, 4.0)]]
