"""Every step is noticed exactly once, however the optimizer is wrapped or shared."""

from __future__ import annotations

import time
import warnings
from collections import OrderedDict
from contextlib import suppress
from typing import Any

import pytest
import torch
from torch import nn

from shoal.errors import ShoalError, UserError
from shoal.wrapper.missed_steps import MOST_UPDATES
from wrapper import oracles
from wrapper.loops import Loops
from wrapper.oracles import Values, assert_close, run, values, wrap

pytestmark = pytest.mark.system

STEPS = 6


class Lookahead(torch.optim.Optimizer):
    """Like other wrapping optimizers it skips ``Optimizer.__init__``, so torch never runs its step hooks."""

    def __init__(self, base: torch.optim.Optimizer) -> None:
        self._optimizer_step_pre_hooks, self._optimizer_step_post_hooks = OrderedDict(), OrderedDict()
        self.base, self.param_groups, self.defaults, self.state = base, base.param_groups, base.defaults, base.state
        self.slow, self.calls = [p.detach().clone() for p in self.param_groups[0]["params"]], 0

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        self.base.step(closure)
        self.calls += 1
        for slow, fast in zip(self.slow, self.param_groups[0]["params"], strict=True) if self.calls % 2 == 0 else ():
            fast.data.copy_(slow.lerp_(fast, 0.5))


class Subclass(torch.optim.AdamW):
    """torch runs the step hooks for this method, and again for its parent's."""

    def step(self, closure: Any = None) -> Any:
        return super().step(closure)


def stepped(rank: int, mixing: str, kind: str, wrapped: bool) -> Values:
    model = oracles.model()
    base = torch.optim.AdamW(model.parameters(), lr=0.02)
    optimizer = Subclass(model.parameters(), lr=0.02) if kind == "subclass" else Lookahead(base)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5) if kind == "scheduled before" else None
    net = wrap(model, base if kind == "inner given" else optimizer, mixing) if wrapped else model
    if mixing == "all-reduce" and not wrapped:
        net = nn.parallel.DistributedDataParallel(model)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5) if kind == "scheduled after" else schedule
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0, enabled=kind == "scaled")
    for t in range(STEPS):
        model.zero_grad()
        overflows = kind == "scaled" and t == 2
        scaler.scale(oracles.loss(net, rank, t) * (torch.inf if overflows else 1.0)).backward()
        if mixing == "gossip" and not wrapped:
            oracles.average(model.parameters())
        scaler.step(base if kind == "inner stepped" else optimizer)
        scaler.update()
        if schedule is not None:
            schedule.step()
    if wrapped:
        assert net.steps == (STEPS,), (kind, net.steps)
        net.close()
    optimizer.step()  # a plain optimizer again
    return values(model)


KINDS = ("lookahead", "subclass", "inner given", "inner stepped", "scheduled before", "scheduled after", "scaled")


def all_kinds(rank: int, mixing: str) -> list[tuple[Values, Values]]:
    with oracles.process_group(), oracles.recorded_warnings() as warned:
        found = [(stepped(rank, mixing, kind, True), stepped(rank, mixing, kind, False)) for kind in KINDS]
    assert not warned, warned
    return found


@pytest.mark.parametrize("mixing", ["gossip", "all-reduce"])
def test_wrapped_optimizers_step_once(loops: Loops, mixing: str) -> None:
    for found in run(loops, 2, all_kinds, mixing):
        for wrapped, expected in found:
            assert_close(wrapped, expected)


def bypassed(rank: int, how: str) -> tuple[list[int], list[str]]:
    """The number of warnings after each of four iterations, and the warnings."""
    model = oracles.model()
    given, other = (torch.optim.SGD(model.parameters(), lr=0.1) for _ in range(2))
    unrelated = torch.optim.SGD(oracles.model().parameters(), lr=0.1)
    counts = []
    with warnings.catch_warnings(record=True) as warned, wrap(model, given, "gossip") as ddp:
        warnings.simplefilter("always")
        for t in range(4):
            if how != "accumulating":
                model.zero_grad(set_to_none=how != "by hand, zeroed in place")
            oracles.loss(ddp, rank, t).backward()
            unrelated.step()
            if how == "another" or (how == "replaced" and t >= 2):
                other.step()
            elif how == "replaced" or (how == "sharpness-aware" and t % 2):
                given.step()
            else:  # while gradients accumulate, this stands for a layer that renormalises its weights
                for p in model.parameters():
                    p.data.sub_(0.1 * p.grad)
            counts.append(len(warned))
    return counts, [str(warning.message) for warning in warned]


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ("another", [1, 1, 1, 1]),
        ("replaced", [0, 0, 1, 1]),
        ("by hand", [0, 0, 1, 1]),
        ("by hand, zeroed in place", [0, 0, 1, 1]),
        ("sharpness-aware", [0, 0, 0, 0]),
        ("accumulating", [0, 0, 0, 0]),
    ],
)
def test_steps_that_cannot_be_noticed_are_reported_at_once(loops: Loops, how: str, expected: list[int]) -> None:
    for counts, warned in run(loops, 2, bypassed, how):
        assert counts == expected and all("SGD.step() has not been called" in text for text in warned)


def updates_until_refused(rank: int, how: str) -> int:
    model = oracles.model()
    given, other = (torch.optim.SGD(model.parameters(), lr=0.01) for _ in range(2))
    updates = 0
    with warnings.catch_warnings(action="ignore"), wrap(model, given, "gossip") as ddp, suppress(UserError):
        while updates < MOST_UPDATES + 10:
            model.zero_grad()
            oracles.loss(ddp, rank, 0).backward()
            updates += 1
            if how == "by hand":
                for p in model.parameters():
                    p.data.sub_(0.01 * p.grad)
            else:
                other.step()
            if how == "inner loop" and updates % 50 == 0:
                given.step()
    return updates


@pytest.mark.parametrize(("how", "beyond"), [("another", 1), ("by hand", 1), ("inner loop", 10)])
def test_a_loop_that_never_steps_the_given_optimizer_is_stopped(loops: Loops, how: str, beyond: int) -> None:
    assert run(loops, 2, updates_until_refused, how) == [MOST_UPDATES + beyond] * 2


def sharded_state(rank: int) -> tuple[str, Values, Values]:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    ends, refusal = [], ""
    with oracles.process_group():
        for mixing in ("gossip", "all-reduce", "ddp"):
            model = oracles.model()
            optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.02)
            try:
                net = nn.parallel.DistributedDataParallel(model) if mixing == "ddp" else wrap(model, optimizer, mixing)
            except ShoalError as error:
                refusal = str(error)
                continue
            oracles.steps(net, optimizer, rank, range(3))
            ends.append(values(model))
            if mixing != "ddp":
                net.close()
    return refusal, ends[0], ends[1]


def test_sharded_optimizer_state_needs_all_reduce(loops: Loops) -> None:
    for refusal, found, expected in run(loops, 2, sharded_state):
        assert "ZeroRedundancyOptimizer" in refusal and 'mixing="all-reduce"' in refusal
        assert_close(found, expected, atol=0)


def two_models(rank: int, mixing: str) -> tuple[Values, Values]:
    """Two wrappers share an optimizer, which takes a closure and has its gradients scaled."""
    ends = []
    with oracles.process_group():
        for wrapped in (True, False):
            model = oracles.model()
            optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
            parts: list[Any] = [model[:2], model[2:]]
            if wrapped:
                parts = [wrap(part, optimizer, mixing) for part in parts]
            elif mixing == "all-reduce":
                parts = [nn.parallel.DistributedDataParallel(part) for part in parts]
            scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
            for t in range(4):
                optimizer.zero_grad()
                scaler.scale(oracles.loss(nn.Sequential(*parts), rank, t)).backward()
                if mixing == "gossip" and not wrapped:
                    oracles.average(model.parameters())
                scaler.step(optimizer)
                scaler.update()
            ends.append(values(model))
            for part in parts if wrapped else ():
                assert part.steps == (4,)
                part.close()
    return ends[0], ends[1]


@pytest.mark.parametrize("mixing", ["gossip", "all-reduce"])
def test_two_wrappers_may_share_an_optimizer(loops: Loops, mixing: str) -> None:
    for found, expected in run(loops, 2, two_models, mixing):
        assert_close(found, expected)


def skipping(rank: int, remedy: bool) -> Any:
    """The second process rejects two of its gradients; with the remedy, it steps without them."""
    model = oracles.model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    try:
        with wrap(model, optimizer, "gossip", wait_deadline=20.0 if remedy else 1.0) as ddp:
            for t in range(5):
                optimizer.zero_grad()
                oracles.loss(ddp, rank, t).backward()
                if rank == 1 and t in (1, 2):
                    if not remedy:
                        time.sleep(1.5)  # as in a collective of the loop's own
                        continue
                    optimizer.zero_grad()
                optimizer.step()
            return ddp.steps, int(optimizer.state[model[0].weight]["step"])
    except ShoalError as error:
        return str(error)


def test_an_update_is_skipped_by_stepping_without_gradients(loops: Loops) -> None:
    assert run(loops, 2, skipping, True) == [((5,), 5), ((5,), 3)]
    assert "call zero_grad() and then step()" in run(loops, 2, skipping, False)[0]


def failed_step(rank: int) -> tuple[int, ...]:
    """A step raises, so torch omits its post-hook."""

    class Failing(torch.optim.SGD):
        fails = True

        def step(self, closure: Any = None) -> Any:
            if self.fails:
                self.fails = False
                raise MemoryError
            return super().step(closure)

    model = oracles.model()
    optimizer = Failing(model.parameters(), lr=0.1)
    with wrap(model, optimizer, "gossip") as ddp:
        with pytest.raises(MemoryError):
            oracles.steps(ddp, optimizer, rank, range(1))
        oracles.steps(ddp, optimizer, rank, range(3))
        return ddp.steps


def test_steps_are_noticed_after_one_has_failed(loops: Loops) -> None:
    assert run(loops, 2, failed_step) == [(3,), (3,)]
