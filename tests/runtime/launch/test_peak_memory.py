"""Logging of a worker's peak memory."""

from __future__ import annotations

import pytest
import torch

from shoal.runtime.launch import peak_memory
from shoal.runtime.launch.peak_memory import PeakMemory, resident
from shoal.utils.trace import Event


def test_peak_memory_is_at_least_the_resident_memory() -> None:
    current = resident()
    peak = resident(most=True)
    assert current == peak == 0 or 10_000_000 < current <= peak * 1.01


def test_peak_memory_is_logged_only_when_it_has_grown_and_is_due(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = {False: 100, True: 100}
    monkeypatch.setattr(peak_memory, "resident", lambda *, most=False: memory[most])
    often, rarely = (PeakMemory(torch.device("cpu"), every_s=seconds) for seconds in (0.0, 1e6))
    step = Event("a", "step", 3.0, {"step": 3})
    assert often(step) == Event("a", "memory", 3.0, {"host": 100, "before": 100})
    assert often(step) is None and often(Event("a", "start", 4.0)) is None
    memory[True] = 250
    assert often(step) == Event("a", "memory", 3.0, {"host": 250, "before": 100})
    assert rarely(step) is None and rarely.news() is not None
