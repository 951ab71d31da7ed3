"""Logging of a worker's peak memory."""

from __future__ import annotations

import pytest
import torch

from shoal.runtime.launch import peak_memory
from shoal.runtime.launch.peak_memory import PeakMemory, resident
from shoal.utils.trace import Event


def test_this_process_has_had_at_least_what_it_has() -> None:
    now, most = resident(), resident(most=True)
    assert now == most == 0 or 10_000_000 < now <= most * 1.01


def test_only_more_is_news_and_only_now_and_then(monkeypatch: pytest.MonkeyPatch) -> None:
    has = {False: 100, True: 100}
    monkeypatch.setattr(peak_memory, "resident", lambda *, most=False: has[most])
    often, rarely = (PeakMemory(torch.device("cpu"), every_s=seconds) for seconds in (0.0, 1e6))
    step = Event("a", "step", 3.0, {"step": 3})
    assert often(step) == Event("a", "memory", 3.0, {"host": 100, "before": 100})
    assert often(step) is None and often(Event("a", "start", 4.0)) is None
    has[True] = 250
    assert often(step) == Event("a", "memory", 3.0, {"host": 250, "before": 100})
    assert rarely(step) is None and rarely.news() is not None
