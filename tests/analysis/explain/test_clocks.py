"""Clocks that are off by a known offset and drift are set right, to the bound that is told and to a millisecond."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random

import pytest

from shoal.analysis.explain.clocks import Clock, clocks, difference, on_one_clock
from shoal.utils.trace import Span

LATENCY = {("a", "b"): 0.02, ("b", "c"): 0.001, ("a", "c"): 0.05}
BANDWIDTH = 12.5e6


def seconds(source: str, target: str, nbytes: int) -> float:
    return LATENCY[min(source, target), max(source, target)] + nbytes / BANDWIDTH


def talk(shown: Mapping[str, Clock], rng: Random, *, messages: int, over_s: float) -> dict[str, list[Span]]:
    """Spans of peers that send each other messages for so long. `shown`: from a peer's clock to the common one. A
    message in ten is quick; the others wait, on average for 5 ms."""
    found: dict[str, list[Span]] = {peer: [] for peer in shown}

    def local(peer: str, t: float) -> float:
        return (t - shown[peer].offset_s) / shown[peer].rate

    for n in range(messages):
        for pair in LATENCY:
            for a, b in (pair, pair[::-1]):
                sent, nbytes = rng.uniform(0.0, over_s), rng.choice([100, 100_000])
                held_up = rng.expovariate(200.0) if rng.random() > 0.1 else rng.uniform(0.0, 2e-4)
                there = sent + seconds(a, b, nbytes) + held_up
                about = {"step": n, "part": ("x",)}
                args = {"to": b, "bytes": nbytes, **about}
                found[a].append(Span(a, "send", "mix", local(a, sent), local(a, sent + nbytes / BANDWIDTH), args))
                found[b].append(Span(b, "wait", "mix", local(b, there - 0.001), local(b, there), {"from": a, **about}))
    return found


@pytest.mark.parametrize("seed", range(5))
def test_offsets_of_two_seconds_with_drift_are_recovered_to_a_millisecond(seed: int) -> None:
    rng = Random(seed)
    drifts = {peer: rng.uniform(-5e-5, 5e-5) for peer in "bc"}
    shown = {"a": Clock(), **{p: Clock(rate=1.0 + d, offset_s=rng.uniform(-2, 2)) for p, d in drifts.items()}}
    spans = talk(shown, rng, messages=100, over_s=600.0)
    found = clocks(spans, seconds)
    for peer, clock in found.items():
        for t in (0.0, 300.0, 600.0):
            local = (t - shown[peer].offset_s) / shown[peer].rate
            off = abs(clock.common(local) - t)
            assert off < 1e-3 and off <= clock.error_s + 1e-9
        assert clock.error_s < 2e-3
    (first,) = [s for s in on_one_clock(spans["b"], found["b"]) if s.lane == "send"][:1]
    assert first.stop - first.start == pytest.approx(first.args["bytes"] / BANDWIDTH, rel=1e-3)


def test_two_messages_give_the_middle_and_half_of_what_is_left() -> None:
    """b is 5 s ahead; a message there takes 1 s, one back 3 s; so it is 4 to 8 s ahead, by even clocks."""
    there, back = [(0.0, 6.0), (100.0, 106.0)], [(8.0, 6.0), (108.0, 106.0)]
    found = difference(there, back)
    assert found is not None
    assert 100.0 - found.common(104.0) == pytest.approx(0.0, abs=0.1)
    assert found.error_s >= 1.9


def test_clocks_that_nobody_can_have_are_not_made_up() -> None:
    assert difference([(0.0, 1.0)], [(3.0, 0.0)]) is None


def test_who_never_talked_keeps_its_own_clock() -> None:
    found = clocks({"a": [], "b": []}, seconds)
    assert found["a"].error_s == 0.0 and found["b"] == Clock(error_s=float("inf"))
