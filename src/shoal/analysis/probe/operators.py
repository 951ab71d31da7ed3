"""A short device profile: times every known operator over a range of sizes, forward and backward.

As in a model, several calls run back to back on separate tensors, so the device never idles between them, and one
backward pass covers them all. The calls of a job are also timed at their own sizes, in rounds, so that a short
disturbance does not decide any of them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from statistics import median

import torch
from torch import Tensor

from shoal.analysis.probe.device import measure_device
from shoal.analysis.probe.figures import Settings
from shoal.analysis.probe.host_facts import about_me, host_name
from shoal.core.durations import KNOWN, Curve, Example, Point, Sizes, fit
from shoal.core.durations.curve import Call, expected_s
from shoal.core.durations.sizes import spread
from shoal.core.world import Work, World
from shoal.devices.gpu import autocast, has_streams, synchronize, timing_events
from shoal.utils.progress import Tell
from shoal.worlds.process import run_process

POINTS = 40
"""Sizes timed per operator."""
FEWEST = 16
"""Sizes timed even if the time budget is exceeded."""
SECONDS = 90.0
"""Time budget for all operators. Calls too large for their share of it are skipped."""
TOGETHER = 4
"""Calls in a row."""
LONGEST = 6.0
"""Ratio of the longest call to the mean one; sizes are spaced geometrically."""
TRIES = 2000
"""Candidate sizes examined to find enough within the time and memory limits."""
JOB_SHARE = 0.5
"""The largest share of the time budget for repeating a job's calls."""
ROUNDS = 9
"""Timings of each of a job's calls, if the budget allows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Asked:
    """The settings of a profile. At most a quarter of the device's `memory_bytes` is used."""

    dtype: str
    memory_bytes: float
    repeats: int
    seconds: float
    points: int
    operators: Sequence[str]
    calls: Sequence[tuple[str, Sizes]] = ()


def profile_operators(
    *,
    device: torch.device,
    dtype: str = "float32",
    threads: int = 1,
    repeats: int = 5,
    seconds: float = SECONDS,
    points: int = POINTS,
    operators: Sequence[str] = tuple(KNOWN),
    calls: Sequence[tuple[str, Sizes]] = (),
    tell: Tell = lambda done, total, what: None,
) -> tuple[Curve, ...]:
    """Time operators on `device`, and fit a duration curve to each.

    Args:
        dtype: as ``run.precision``; 16-bit ones use autocast.
        repeats: runs per call; the fastest is used.
        seconds: approximate time budget for all operators.
        points: sizes per operator.
        calls: a job's operators and their sizes.
    """
    about = about_me(device)
    asked = Asked(
        dtype=dtype,
        memory_bytes=about.memory_bytes or about.host_memory_bytes,
        repeats=repeats,
        seconds=seconds,
        points=points,
        operators=operators,
        calls=calls,
    )
    return run_process(
        lambda world: time_operators(world, asked, tell),
        me="profile",
        peers=["profile"],
        device=device,
        seed=0,
        threads=threads,
    )


async def time_operators(world: World, asked: Asked, tell: Tell) -> tuple[Curve, ...]:
    """`profile_operators`, on this world's device and by its clock."""
    settings = Settings(repeats=asked.repeats)
    found = await measure_device(world, asked.memory_bytes, settings, precisions=(asked.dtype,))
    speeds = {
        "flops_per_s": found["flops"][asked.dtype]["value"],
        "bytes_per_s": found["memory_bandwidth"]["value"],
    }
    began = world.now()
    of_job = await _time_calls(world, asked, tell, **speeds)
    asked = replace(asked, seconds=asked.seconds - min(world.now() - began, JOB_SHARE * asked.seconds))
    curves = []
    for done, operator in enumerate(asked.operators, start=1):
        points, until = list[Point](), world.now() + asked.seconds / len(asked.operators)
        sizes = _sizes(operator, asked, **speeds)
        for n, at in enumerate(sizes):
            left_s = (until - world.now()) / (len(sizes) - n)
            if left_s <= 0.0 and n >= FEWEST:
                break
            work = Work(f"profile {operator}", seed=("profile", operator))
            points.append(await world.run(partial(_time, world, operator, at, asked, left_s), work))
        calls = tuple(call for name, call in of_job if name == operator)
        points += [Point(sizes=Sizes(*c.sizes), forward_s=c.forward_s, backward_s=c.backward_s) for c in calls]
        curve = fit(operator, points, kind=world.device.type, dtype=asked.dtype, **speeds)
        if curve is not None:
            curves.append(curve.model_copy(update={"calls": calls, "host": host_name()}))
        tell(done, len(asked.operators), operator)
    return tuple(curves)


async def _time_calls(
    world: World, asked: Asked, tell: Tell, *, flops_per_s: float, bytes_per_s: float
) -> list[tuple[str, Call]]:
    """The median times of the job's calls, without those that exceed the memory or the whole budget on their own."""
    roofline_s = partial(expected_s, flops_per_s=flops_per_s, bytes_per_s=bytes_per_s)
    until = world.now() + JOB_SHARE * asked.seconds
    together = {}
    for operator, at in asked.calls:
        timing_s = 9 * roofline_s(operator, at)  # three runs, whose backward passes take twice as long
        if _copies_in_memory(at, asked) and timing_s <= asked.seconds:
            in_time = max(1, int(JOB_SHARE * asked.seconds / len(asked.calls) / timing_s))
            together[operator, at] = min(TOGETHER, _copies_in_memory(at, asked), in_time)
    timings = {call: list[Point]() for call in together}
    for number in range(1, ROUNDS + 1):
        for done, ((operator, at), points) in enumerate(timings.items()):
            tell(done, len(timings), f"the job's shapes, round {number}")
            measure = partial(_time, world, operator, at, asked, 0.0, together[operator, at])
            points.append(await world.run(measure, Work(f"profile {operator}", seed=("profile", operator))))
        if world.now() >= until:
            break
    calls = []
    for (operator, at), points in timings.items():
        rounding = roofline_s(operator, at) / roofline_s(operator, points[0].sizes)
        forward_s = rounding * median(point.forward_s for point in points)
        backward_s = rounding * median(point.backward_s or 0.0 for point in points)
        calls.append((operator, Call(sizes=(at.rows, at.width, at.depth), forward_s=forward_s, backward_s=backward_s)))
    return calls


def _copies_in_memory(at: Sizes, asked: Asked) -> int:
    """How many calls of these sizes fit at once."""
    elements = at.rows * at.width + at.depth * (at.rows + at.width)
    return int(asked.memory_bytes / 4 / (24 * elements))  # activations, gradients and temporaries


def _sizes(operator: str, asked: Asked, *, flops_per_s: float, bytes_per_s: float) -> list[Sizes]:
    """Sizes within the device's time and memory limits, fastest first."""
    known = KNOWN[operator]
    longest_s = LONGEST * asked.seconds / len(asked.operators) / asked.points / (3 * TOGETHER * (asked.repeats + 1))

    def seconds(at: Sizes) -> float:
        return expected_s(operator, at, flops_per_s, bytes_per_s)

    def fits(at: Sizes) -> bool:
        return _copies_in_memory(at, asked) >= TOGETHER and seconds(at) <= longest_s

    found = islice(filter(fits, islice(spread(known.low, known.high), TRIES)), asked.points)
    return sorted(found, key=seconds)


def _time(world: World, operator: str, at: Sizes, asked: Asked, seconds: float, together: int = TOGETHER) -> Point:
    """The fastest run after a warm-up, since interference only adds time. Runs twice, then while `seconds` allow."""
    device, until = world.device, world.now() + seconds
    examples = [KNOWN[operator].make(at, device) for _ in range(together)]
    clock = _stopwatch(world)
    _run(examples, device, asked.dtype, clock)
    runs = [_run(examples, device, asked.dtype, clock) for _ in range(2)]
    while len(runs) < asked.repeats and world.now() < until:
        runs.append(_run(examples, device, asked.dtype, clock))
    return Point(
        sizes=examples[0].sizes,
        forward_s=min(forward for forward, _ in runs) / together,
        backward_s=min(backward for _, backward in runs) / together,
    )


def _run(
    examples: Sequence[Example], device: torch.device, dtype: str, clock: Callable[[Callable[[], object]], float]
) -> tuple[float, float]:
    for example in examples:
        for value in example.values:
            value.grad = None  # activation gradients do not accumulate across micro-batches
    made = list[Tensor]()

    def forward() -> None:
        for example in examples:
            out = example.call()
            made.extend([out] if isinstance(out, Tensor) else out)

    with autocast(device, dtype):
        forward_s = clock(forward)
    gradients = [torch.ones_like(value) for value in made]
    return forward_s, clock(lambda: torch.autograd.backward(made, gradients))


def _stopwatch(world: World) -> Callable[[Callable[[], object]], float]:
    """A function that times a call's device work; with events if the device has streams."""
    if not has_streams(world.device):

        def by_clock(go: Callable[[], object]) -> float:
            synchronize(world.device)
            began = world.now()
            go()
            synchronize(world.device)
            return world.now() - began

        return by_clock

    def by_events(go: Callable[[], object]) -> float:
        began, ended = timing_events(world.device)
        synchronize(world.device)
        began.record()
        go()
        ended.record()
        ended.synchronize()
        return began.elapsed_time(ended) / 1e3

    return by_events
