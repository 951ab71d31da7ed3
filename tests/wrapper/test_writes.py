"""A loop may write, load, prune and unfreeze parameters between steps."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

from wrapper import oracles
from wrapper.loops import Loops
from wrapper.oracles import Values, assert_close, run, values, wrap

pytestmark = pytest.mark.system

STEPS = 6


@torch.no_grad()
def clamp(model: Any, rank: int, t: int) -> None:
    for p in model.parameters():
        p.clamp_(-0.25, 0.25)


def normalise_through_data(model: Any, rank: int, t: int) -> None:
    model[0].weight.data.div_(model[0].weight.data.norm())


def assign_data(model: Any, rank: int, t: int) -> None:
    model[2].weight.data = model[2].weight.data * 0.9


def load(model: Any, rank: int, t: int) -> None:
    if t in (-1, 2):
        torch.manual_seed(t + 7)
        model.load_state_dict(oracles.net(6, 9, 8, 1).state_dict())


def prune_at_random(model: Any, rank: int, t: int) -> None:
    torch.manual_seed(t + 7)
    if t in (0, 2):
        prune.random_unstructured(model[0], "weight", 0.2)
    if t == 4:
        prune.remove(model[0], "weight")


def in_one_process(model: Any, rank: int, t: int) -> None:
    if rank == 1:
        clamp(model, rank, t)


WRITES = (clamp, normalise_through_data, assign_data, load, prune_at_random)


def written(rank: int, mixing: str, writes: list[Callable[..., None]], bypass: bool) -> list[tuple[Values, Values]]:
    """For each of `writes`, the final values under the wrapper and under the oracle."""

    def train(write: Callable[..., None], wrapped: bool) -> Values:
        model = oracles.model()
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
        net = wrap(model, optimizer, mixing) if wrapped else model
        if mixing == "all-reduce" and not wrapped:
            net = nn.parallel.DistributedDataParallel(model)
        write(model, rank, -1)
        for t in range(STEPS):
            optimizer.zero_grad()
            oracles.loss(model if bypass else net, rank, t).backward()
            if mixing != "all-reduce" and not wrapped:
                oracles.average(model.parameters())
            optimizer.step()
            if wrapped and t % 2:  # which must not send the parameters before they are written
                with net.averaged():
                    pass
            write(model, rank, t)
        if wrapped:
            net.close()
        return values(model)

    with oracles.process_group(), oracles.recorded_warnings() as warned:
        found = [(train(write, True), train(write, False)) for write in writes]
    assert not warned, warned
    return found


@pytest.mark.parametrize(("mixing", "bypass"), [("gossip", False), ("gossip", True), ("dcd", 0), ("all-reduce", 0)])
def test_training_continues_from_what_was_written(loops: Loops, mixing: str, bypass: bool) -> None:
    """`bypass`: the loop calls the plain model. Without a codec, DCD differs from gossip only in when it sends."""
    writes = [*WRITES, in_one_process] if mixing == "gossip" else [load] if mixing == "dcd" else WRITES
    for found in run(loops, 2, written, mixing, writes, bypass):
        for wrapped, expected in found:
            assert_close(wrapped, expected)


def kept(rank: int, mixing: str, options: dict[str, Any]) -> float:
    """How far from zero a bias is that was zeroed in both processes, after a step that changes nothing."""
    model = oracles.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    with wrap(model, optimizer, mixing, options=options) as ddp:
        oracles.steps(ddp, optimizer, rank, range(2))
        with torch.no_grad():
            model.get_parameter("0.bias").zero_()
        oracles.steps(ddp, optimizer, rank, range(2, 4))
    return float(model.get_parameter("0.bias").detach().abs().max())


@pytest.mark.parametrize(
    ("mixing", "options"),
    [
        ("dcd", {"codec": "none"}),
        ("ecd", {"codec": "none"}),
        ("choco", {"codec": "none"}),
        ("local-sgd", {"period": 2}),
        ("stochastic-gradient-push", {}),
    ],
)
def test_no_algorithm_overwrites_a_write(loops: Loops, mixing: str, options: dict[str, Any]) -> None:
    assert max(run(loops, 2, kept, mixing, options)) < 1e-12


def perturbed(rank: int) -> tuple[Values, Values, list[str], list[bool]]:
    """Weights are scaled between the backward pass and the step. The oracle omits the average of the second step."""
    ends, late = [], []
    with oracles.process_group(), oracles.recorded_warnings() as warned:
        for wrapped in (True, False):
            model = oracles.model()
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            net = wrap(model, optimizer, "gossip") if wrapped else model
            for t in range(STEPS):
                optimizer.zero_grad()
                oracles.loss(net, rank, t).backward()
                with torch.no_grad():
                    for p in model.parameters():
                        p.mul_(0.9)
                if not wrapped and t != 1:
                    oracles.average(model.parameters())
                optimizer.step()
            ends.append(values(model))
            if wrapped:
                late = net.training_state()["sends_late"]
                net.close()
    return ends[0], ends[1], warned, late


def test_a_write_during_the_exchange_costs_one_average_and_the_overlap(loops: Loops) -> None:
    for found, expected, warned, late in run(loops, 2, perturbed):
        assert_close(found, expected)
        assert len(warned) == 1 and "no longer overlaps" in warned[0] and late == [True]


def rolled_back(rank: int, mixing: str, options: dict[str, Any]) -> tuple[Values, Values]:
    """Four steps from the initial weights: after they were loaded in mid-run, and in a new run."""
    ends = []
    for before in (4, 0):
        model = oracles.model()
        start, optimizer = copy.deepcopy(model.state_dict()), torch.optim.SGD(model.parameters(), lr=0.1)
        with wrap(model, optimizer, mixing, options=options) as ddp:
            oracles.steps(ddp, optimizer, rank, range(before))
            model.load_state_dict(start)
            oracles.steps(ddp, optimizer, rank, range(4))
        ends.append(values(model))
    return ends[0], ends[1]


@pytest.mark.parametrize(
    ("mixing", "options"), [("diloco", {"period": 2}), ("dmsgd", {}), ("choco", {"codec": "none"})]
)
def test_loading_discards_what_the_algorithm_knew_of_the_old_weights(loops: Loops, mixing: str, options: Any) -> None:
    """DiLoCo's outer step would otherwise take the jump for progress, and DMSGD for momentum."""
    for found, expected in run(loops, 2, rolled_back, mixing, options):
        assert_close(found, expected)


def unfrozen(rank: int, n: int, mixing: str, collective: str) -> tuple[Values, Values]:
    """The first layer joins the optimizer in step 2, and a new one, different in each process, in step 4."""
    ends = []
    with oracles.process_group():
        for wrapped in (True, False):
            model = oracles.model()
            model[0].requires_grad_(False)
            optimizer = torch.optim.AdamW(model[2:].parameters(), lr=0.02)
            net = wrap(model, optimizer, mixing, collective=collective) if wrapped else model
            for t in range(STEPS):
                if t == 2:
                    optimizer.add_param_group({"params": model[0].requires_grad_().parameters()})
                if t == 4 and mixing == "all-reduce":
                    torch.manual_seed(rank if wrapped else 0)
                    optimizer.add_param_group({"params": model.append(nn.Linear(1, 1).double())[-1].parameters()})
                optimizer.zero_grad()
                oracles.loss(net, rank, t, n=n).backward()
                if not wrapped and mixing == "all-reduce":
                    oracles.average(p.grad for p in model.parameters() if p.requires_grad)
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                if not wrapped and mixing == "gossip":
                    oracles.average(model.parameters())
                optimizer.step()
            ends.append(values(model))
            if wrapped:
                net.close()
    return ends[0], ends[1]


@pytest.mark.parametrize(
    ("n", "mixing", "collective"), [(2, "gossip", "auto"), (2, "all-reduce", "engine"), (3, "all-reduce", "auto")]
)
def test_parameters_may_be_unfrozen_or_added(loops: Loops, n: int, mixing: str, collective: str) -> None:
    for found, expected in run(loops, n, unfrozen, n, mixing, collective):
        assert_close(found, expected)
        assert not torch.equal(found["0.weight"], values(oracles.model())["0.weight"])


def uneven_passes(rank: int) -> tuple[Values, Values, Values]:
    """Only the first process begins another pass before the mean and before the end. Both write into the mean."""
    model = oracles.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with wrap(model, optimizer, "gossip") as ddp:
        oracles.steps(ddp, optimizer, rank, range(2))
        before = values(model)
        if rank == 0:
            oracles.loss(ddp, rank, 0)
        with ddp.averaged(), torch.no_grad():
            inside = values(model)
            model.get_parameter("0.bias").fill_(2.0)
        after = values(model)
        oracles.steps(ddp, optimizer, rank, range(1))
        if rank == 0:
            oracles.loss(ddp, rank, 0)
    return before, inside, after


def test_what_is_written_into_the_mean_stays(loops: Loops) -> None:
    found = run(loops, 2, uneven_passes)
    for before, inside, after in found:
        assert_close(inside, oracles.mean_of([each[0] for each in found]))
        assert_close(after, {**before, "0.bias": torch.full_like(before["0.bias"], 2.0)}, atol=0)


def looked_at(rank: int, cases: list[tuple[str, dict[str, Any]]]) -> list[tuple[Values, Values]]:
    """Five steps of each algorithm, without and with the mean and the training state taken after every step."""
    found = []
    for mixing, options in cases:
        ends = []
        for looks in (False, True):
            model = oracles.model()
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            with wrap(model, optimizer, mixing, options=options) as ddp:
                for t in range(5):
                    oracles.steps(ddp, optimizer, rank, range(t, t + 1))
                    if looks:
                        with ddp.averaged():
                            ddp.training_state() if t % 2 else ddp.mean_model()
            ends.append(values(model))
        found.append((ends[0], ends[1]))
    return found


def test_the_mean_is_never_sent_as_a_replica(loops: Loops) -> None:
    cases = [(name, {"codec": "int8"}) for name in ("gossip", "choco", "ecd", "dcd")]
    cases += [("dmsgd", {}), ("oldsgd", {"period": 2}), ("diloco", {"period": 3, "overlap": 1})]
    for found in run(loops, 2, looked_at, cases):
        for plain, looked in found:
            assert_close(looked, plain, atol=0)
