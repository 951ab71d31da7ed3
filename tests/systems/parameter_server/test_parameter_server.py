"""BSP against all-reduce; SSP and ASP replayed from the arrival order; bounds, bytes and waiting."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Literal

import numpy as np
import pytest

import reference
from mixing.harness import SHAPES, Array, D, Problem, Setting, Trained, adamw, sgd, train
from mixing.test_gossip import assert_close, assert_same_bits
from mixing.test_local import LR
from mixing.test_timing import spans, time_only
from shoal.core.world import Payload
from shoal.errors import BadMessage, UserError
from shoal.simulation.virtual.faults import Delay, Jitter
from shoal.systems.parameter_server import parameter_server
from shoal.systems.parameter_server.parameter_server import ParameterServer, push_tag

pytestmark = pytest.mark.system

Staleness = int | Literal["unbounded"]


def setting(staleness: Staleness = 0, servers: int = 1, **more: Any) -> Setting:
    options = parameter_server.Options(servers=servers, staleness=staleness)
    return Setting(mixing=ParameterServer, options=options, topology=None, **more)


@pytest.mark.quick_cases("2-1")
@pytest.mark.parametrize(("n", "servers"), [(2, 1), (4, 1), (5, 2), (5, 3), (6, 4)])
def test_in_step_it_is_all_reduce_over_the_workers(n: int, servers: int) -> None:
    """SSP with s = 0 and BSP follow the synchronous trajectory, weighted by samples."""
    samples = [0.0] * servers + [float(1 + (3 * i) % 4) for i in range(n - servers)]
    for seed, (factory, optimizer, lr) in enumerate(
        [(sgd, reference.SGD(), 0.1), (adamw, reference.AdamW(weight_decay=0.1), 0.05)]
    ):
        problem = Problem(n, seed, equal_start=True)
        s = setting(0, servers, optimizer=factory, weights=samples, steps=3)
        want = reference.all_reduce(
            problem.start(0), problem.gradient, optimizer, lr=lambda t, lr=lr: lr, steps=3, samples=samples
        )
        xs = train(problem, s).xs
        assert_close(xs, [np.broadcast_to(x, (n, D)) for x in want], 1e-10)
        assert all(np.array_equal(x, np.broadcast_to(x[0], x.shape)) for x in xs)


def parts() -> dict[str, slice]:
    ends = np.cumsum([int(np.prod(shape)) for shape in SHAPES.values()])
    return {
        name: slice(int(end) - int(np.prod(shape)), int(end))
        for (name, shape), end in zip(SHAPES.items(), ends, strict=True)
    }


def replayed(problem: Problem, run: Trained, slack: int | None) -> tuple[Array, int]:
    """All final parameters, from the arrival order logged by the single server; and the largest gap seen.

    Each parameter is a block: block-0 is c, block-1 is b, block-2 is a.
    """
    columns = dict(zip(("block-2", "block-1", "block-0"), parts().values(), strict=True))
    workers = [f"p{i:04d}" for i in range(1, problem.n)]
    X = problem.starts()
    done = {block: dict.fromkeys(workers, 0) for block in columns}
    held: dict[str, set[str]] = {block: set() for block in columns}
    gradients: dict[tuple[str, int], Array] = {}
    gap = 0
    for event in run.simulation.traces["p0000"].events:
        if event.kind != "take":
            continue
        who, step, block = event.fields["source"], event.fields["step"], event.fields["message_kind"].split()[1]
        i, at = workers.index(who) + 1, columns[block]
        if (who, step) not in gradients:  # all answers to its last step were there before it began this one
            gradients[who, step] = problem.gradient(step, i, X[i])
        X[0, at] -= LR / len(workers) * gradients[who, step][at]
        assert step == done[block][who]
        done[block][who] += 1
        held[block].add(who)
        slowest = min(done[block].values())
        gap = max(gap, step - slowest)
        for waiting in sorted(held[block]):
            if slack is None or done[block][waiting] - slowest <= slack:
                X[workers.index(waiting) + 1, at] = X[0, at]
                held[block].remove(waiting)
    assert not any(held.values())
    return X, gap


@pytest.mark.each_value_once
@pytest.mark.parametrize("staleness", [1, 2, "unbounded"])
@pytest.mark.parametrize("n", [2, 3, 5])
def test_out_of_step_it_is_what_the_log_says(staleness: Staleness, n: int) -> None:
    slack = None if staleness == "unbounded" else staleness
    largest = 0
    for seed in range(2):
        simulation: dict[str, Any] = {
            "jitter": Jitter(kind="exponential", spread=0.9, straggler="p0001", slowdown=4.0, seed=seed),
            "faults": [Delay(0.05, seed)],
            "fuzz": True,
        }
        problem = Problem(n, seed, equal_start=True)
        run = train(problem, setting(staleness, steps=9, simulation=simulation, buckets=3))
        X, gap = replayed(problem, run, slack)
        np.testing.assert_allclose(run.xs[-1], X, rtol=0, atol=1e-12)
        assert slack is None or gap <= slack
        largest = max(largest, gap)
    if n > 2 and slack is None:
        assert largest > 2


def test_a_straggler_holds_up_who_may_not_leave_it_behind() -> None:
    """Steps that the fast workers had done when the straggler, 5 times slower, had done 3 of 12."""

    def finished(staleness: Staleness) -> float:
        simulation: dict[str, Any] = {"jitter": Jitter(straggler="p0001", slowdown=5.0)}
        cluster = {"latency": 1e-4, "bandwidth": 1e8}
        run = train(Problem(4), setting(staleness, steps=12, simulation=simulation, cluster=cluster, buckets=1))
        return max(span.stop for span in run.simulation.traces["p0003"].spans if span.name == "backward")

    bsp, ssp, asp = finished(0), finished(4), finished("unbounded")
    assert asp == pytest.approx(12 * 0.030, rel=0.05)
    assert bsp == pytest.approx(11 * 0.150 + 0.030, rel=0.05)
    assert asp < ssp < bsp


def test_bytes_at_the_server() -> None:
    """2 n M bytes at the server, plus the weight, use counts and learning rate that follow each gradient."""
    n, steps = 4, 6
    run = train(Problem(n), setting(steps=steps, buckets=3))
    received = sum(
        span.args["bytes"]
        for i in range(1, n)
        for span in run.simulation.traces[f"p000{i}"].spans
        if span.lane == "send"
    )
    sent = sum(span.args["bytes"] for span in run.simulation.traces["p0000"].spans if span.lane == "send")
    model = 3 * 64  # three blocks of a cache line
    assert sent == (n - 1) * steps * model
    assert received == (n - 1) * steps * (model + 3 * (8 + 8 + 8))


@pytest.mark.parametrize("servers", [1, 2])
def test_in_step_neither_jitter_nor_order_changes_a_bit_and_a_run_can_be_cut(servers: int) -> None:
    problem, s = Problem(4, equal_start=True), setting(0, servers, optimizer=adamw, clip=1.0)
    calm = train(problem, s).xs
    storm = {"fuzz": True, "jitter": Jitter(kind="exponential", spread=0.9), "faults": [Delay(0.3, 1)]}
    assert_same_bits(train(problem, replace(s, simulation=storm)).xs, calm)
    first = train(problem, replace(s, steps=2))
    rest = train(problem, replace(s, first=2, steps=4, resume=first.saved))
    assert_same_bits([*first.xs[:-1], *rest.xs], calm)


@pytest.mark.parametrize("staleness", [2, "unbounded"])
def test_out_of_step_settling_brings_all_together(staleness: Staleness) -> None:
    """So that a checkpoint holds as many pushes at the servers as workers have done steps."""
    simulation: dict[str, Any] = {"jitter": Jitter(kind="exponential", spread=0.9, straggler="p0003", slowdown=4.0)}
    problem = Problem(4, equal_start=True)
    s = setting(staleness, 2, steps=5, simulation=simulation)
    run = train(problem, replace(s, settle_each_step=True))
    for server in ("p0000", "p0001"):
        taken: dict[Any, list[int]] = {}
        for event in run.simulation.traces[server].events:
            if event.kind == "take":
                taken.setdefault(event.fields["message_kind"], []).append(event.fields["step"])
        assert all(steps == [t for t in range(5) for _ in range(2)] for steps in taken.values())
    first = train(problem, replace(s, steps=3))
    train(problem, replace(s, first=3, steps=2, resume=first.saved))


@pytest.mark.parametrize("staleness", [0, 1])
def test_one_workers_infinite_gradient_is_left_out(staleness: Staleness) -> None:
    """The others continue, and parameters stay finite."""
    problem = Problem(3, equal_start=True, broken={2: 1})
    xs = train(problem, setting(staleness)).xs
    assert all(np.isfinite(x).all() for x in xs)
    if staleness == 0:
        only = problem.gradient(2, 2, xs[2][2])
        np.testing.assert_allclose(xs[3][0], xs[2][0] - LR * only, rtol=0, atol=1e-12)


def test_nobody_to_compute_is_refused() -> None:
    with pytest.raises(UserError, match=r"mixing.servers: all 2 peers would be servers, .* got 2; write fewer"):
        train(Problem(2), setting(0, 2))


def test_a_bad_push_names_the_peer_and_the_step() -> None:
    class Spoiler(ParameterServer):
        async def update(self, block: Any, t: int) -> None:
            if self.world.me == "p0002" and t == 1:
                await self.world.send("p0000", push_tag(block, t), Payload((block.wire.clone(),), 8))
            else:
                await super().update(block, t)

    with pytest.raises(BadMessage, match="peer 'p0002' at step 1: push: expected a gradient and a learning rate"):
        train(Problem(3), replace(setting(), mixing=Spoiler))


@pytest.mark.each_value_once
@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("staleness", [0, 1, "unbounded"])
def test_timing_mode_has_the_same_spans_as_numeric_mode(staleness: Staleness, servers: int) -> None:
    """With links that all differ, so that nothing arrives at the same moment."""

    def link(src: int, dst: int) -> tuple[float, float]:
        return 0.001 + 0.00037 * src + 0.00011 * dst, 1e4 + 531.0 * (3 * src + dst)

    s = setting(staleness, servers, cluster={"link": link})
    assert spans(time_only(s)) == spans(train(Problem(4, equal_start=True), s).simulation)
