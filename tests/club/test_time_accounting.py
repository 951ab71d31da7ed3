"""A worker's time breakdown."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from lobbies import CHARTER
from shoal.club.status import WorkerStatus
from shoal.club.time_accounting import spent
from shoal.roster.credentials import NetworkFolder
from shoal.roster.time_breakdown import MOST, Spent
from shoal.utils.trace import Event, Span, Trace


def span(lane: str, start: float, stop: float, name: str = "x", **args: object) -> Span:
    return Span("me", lane, name, start, stop, args)


def test_only_time_within_the_window_is_counted() -> None:
    spans = [
        span("compute", 0.0, 3.0),  # one second of it inside
        span("update", 3.0, 4.0),
        span("wait", 3.5, 5.5, **{"from": "b"}),  # 1.5 s of it alone
        span("wait", 5.0, 5.5, **{"from": "c"}),
        span("wait", 0.0, 9.0, "metric", **{"from": "b"}),  # holds nothing up
        span("send", 1.0, 2.5, to="b", bytes=600),
        span("send", 5.0, 7.0, to="b", bytes=77),  # has not left by then
    ]
    breakdown = spent(spans, (2.0, 6.0), 2)
    assert breakdown == Spent(
        steps=2, step_s=2.0, computing_s=1.0, waiting_s={"b": 0.75, "c": 0.25}, sent_bytes={"b": 300.0}
    )
    assert Spent.decode(json.loads(json.dumps(breakdown.encode()))) == breakdown


def test_an_encoded_breakdown_has_a_bounded_size() -> None:
    many = {f"peer-{n:03}": float(n) for n in range(500)}
    encoded = Spent(steps=1, step_s=1.0, computing_s=1.0, waiting_s=many, sent_bytes=many).encode()
    decoded = Spent.decode(encoded)
    assert decoded is not None and len(json.dumps(encoded)) < 500
    assert [*decoded.waiting_s] == [f"peer-{499 - n}" for n in range(MOST)]


@pytest.mark.parametrize(
    "encoded",
    [
        None,
        {},
        [1, 2.0, 3.0, {}],
        ["1", 2.0, 3.0, {}, {}],
        [1, -2.0, 3.0, {}, {}],
        [1, math.nan, 3.0, {}, {}],
        [1, 2.0, 3.0, {"a": "<b>"}, {}],
        [1, 2.0, 3.0, {str(n): 1.0 for n in range(99)}, {}],
    ],
)
def test_a_malformed_breakdown_decodes_to_none(encoded: object) -> None:
    assert Spent.decode(encoded) is None


def test_status_has_the_breakdown_of_the_newest_steps(tmp_path: Path) -> None:
    status = WorkerStatus(steps=100)
    trace = Trace(on_event=status)
    status.trace = trace
    for n in range(30):
        trace.span(span("compute", n, n + 0.75))
        trace.event(Event("me", "step", n + 1.0, {"step": n, "weight": 5.0}))
    decoded = Spent.decode(status.to_dict()["spent"])
    assert decoded == Spent(steps=20, step_s=1.0, computing_s=0.75, waiting_s={}, sent_bytes={})
    network = NetworkFolder(tmp_path).make(CHARTER)
    network.note_spent("host", {"joiner": decoded})
    network.note_spent("ada", {"other": decoded})
    assert network.spent() == {"joiner": decoded, "other": decoded}
