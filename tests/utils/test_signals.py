from __future__ import annotations

import os
import signal
import threading

import pytest

from shoal.utils.signals import StopSignals


def test_signals_are_noted_and_the_handlers_come_back() -> None:
    before = signal.getsignal(signal.SIGTERM)
    with StopSignals() as signals:
        assert not signals.asked and signals.first is None
        os.kill(os.getpid(), signal.SIGTERM)
        os.kill(os.getpid(), signal.SIGINT)
    assert (signals.received, signals.first) == ([signal.SIGTERM, signal.SIGINT], signal.SIGTERM)
    assert signal.getsignal(signal.SIGTERM) == before


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP])
def test_a_schedulers_warning_is_noted(number: int) -> None:
    with StopSignals() as signals:
        os.kill(os.getpid(), number)
    assert (signals.asked, signals.first) == (True, number)


@pytest.mark.parametrize(
    ("numbers", "insisted"),
    [("INT TERM", True), ("INT INT", True), ("USR1 TERM", False), ("USR1 USR1", False), ("USR2 TERM INT", True)],
)
def test_termination_after_a_schedulers_warning_leaves_time_to_save(numbers: str, insisted: bool) -> None:
    with StopSignals() as signals:
        for name in numbers.split():
            os.kill(os.getpid(), signal.Signals[f"SIG{name}"])
    assert signals.insisted == insisted


def test_ignored_signals_stay_ignored() -> None:
    """A run under nohup outlives its terminal."""
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with StopSignals() as signals:
            os.kill(os.getpid(), signal.SIGHUP)
            assert not signals.asked and signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.parametrize("patience", [0, 1, 2])
def test_the_signal_after_patience_runs_out_raises_keyboard_interrupt(patience: int) -> None:
    with StopSignals(patience=patience):
        for _ in range(patience):
            os.kill(os.getpid(), signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            os.kill(os.getpid(), signal.SIGINT)


def test_outside_the_main_thread_nothing_is_caught() -> None:
    before = signal.getsignal(signal.SIGINT)
    seen: list[object] = []

    def enter() -> None:
        with StopSignals():
            seen.append(signal.getsignal(signal.SIGINT))

    thread = threading.Thread(target=enter)
    thread.start()
    thread.join()
    assert seen == [before]
