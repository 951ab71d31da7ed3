"""A stand-in for the run of shared scripts, which needs no further process.

The host's script runs first and is recorded. The friend's runs afterwards, and gets the host's weights and reports.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterator
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from shoal.api.sharing import share, training
from shoal.job import Job
from shoal.shared_scripts import jobs, terms


class Replay:
    """A run that a friend joins at step `joins_at`.

    Attributes:
        host_share: the fraction of a step's positions that the host takes from then on.
        host_idle: the steps in which it takes none.
        host_trials: those of them in which it is only measured.
        failures: the reasons for which the host has gone on alone.
        invites: the friend has an invitation, so its script is tested and may be stopped.
    """

    def __init__(self) -> None:
        self.joins_at = 10**9
        self.host_share = 0.5
        self.host_idle: Container[int] = ()
        self.host_trials: Container[int] = ()
        self.failures: list[str] = []
        self.invites = False
        self.host: ReplayedSteps | None = None
        self.weights: dict[int, list[torch.Tensor]] = {}
        self.reports: dict[int, dict[str, bytes]] = defaultdict(dict)


class ReplayedSteps:
    """As `SharedSteps`."""

    def __init__(self, replay: Replay, weights, own: terms.Terms, *, batch: int, seed: int, steps: int, **_) -> None:
        self._replay = replay
        self._parameters = [*weights.named.values()]
        self._is_host = replay.host is None
        self.is_shared = not self._is_host
        self.is_over = False
        self.is_alone = False
        self._steps = steps
        self.is_closed = False
        self.untimed: list[int] = []
        self.stopped_at: int | None = None
        self.terms = terms.encode(own)
        self.batch = batch
        self.seed = seed
        self.host = replay.host = replay.host or self
        tables = jobs.tables(size=64, is_adapter=False, terms=self.host.terms, seed=0, steps=steps, batch=batch)
        terms.check(Job.model_validate(tables), self.terms)

    def begin(self, step: int) -> SimpleNamespace | None:
        replay = self._replay
        if self._is_host:
            self._record(step)
        self.is_over = not self._is_host and self.host.stopped_at is not None and step >= self.host.stopped_at
        if step < replay.joins_at or self.is_alone or self.is_over:
            return None
        self.is_shared = True
        is_trial = self._is_host and step in replay.host_trials
        if self._is_host and step in replay.host_idle and not is_trial:
            return None
        self.load_agreed(step)
        batch = self.host.batch
        cut = step * batch + round(replay.host_share * batch)
        return SimpleNamespace(
            step=step,
            spans=[[step * batch, cut] if self._is_host else [cut, (step + 1) * batch]],
            batch=batch,
            seed=self.host.seed,
            workers=2,
            members=2,
            lr_factor=0.0 if is_trial else 1.0,
            decay_factor=1.0,
            is_trial=is_trial,
        )

    def end(self, step: int, loss: float = 0.0, report: bytes = b"", *, is_timed: bool = True) -> None:
        self.untimed += [] if is_timed else [step]
        if self._is_host:
            self._record(step + 1)
        if report:
            self._replay.reports[step]["host" if self._is_host else "friend"] = report

    def reports(self, step: int, *, waits: bool) -> dict[str, bytes]:
        return self._replay.reports[step]

    def load_agreed(self, done: int) -> bool:
        if self._is_host:
            return True
        if done < self._replay.joins_at:
            return False
        for parameter, value in zip(self._parameters, self._replay.weights[done], strict=True):
            parameter.detach().copy_(value)
        return True

    def go_alone(self, reason: str) -> None:
        self._replay.failures.append(reason)
        self.is_shared = False
        self.is_alone = True

    def stop_early(self, done: int, make_report: Callable[[], bytes]) -> None:
        self.stopped_at = done
        if self._is_host:
            self._replay.reports[self._steps - 1]["host"] = make_report()

    def close(self) -> None:
        self.is_closed = True

    def _record(self, done: int) -> None:
        self._replay.weights[done] = [parameter.detach().clone() for parameter in self._parameters]


@pytest.fixture
def replay(monkeypatch: pytest.MonkeyPatch) -> Replay:
    replay = Replay()
    monkeypatch.delenv("SHOAL_INVITATION", raising=False)
    monkeypatch.setattr(training, "SharedSteps", lambda _, *parts, **more: ReplayedSteps(replay, *parts, **more))
    plain_options = share.ShareOptions

    def options(**given) -> share.ShareOptions:
        is_invited = replay.invites and replay.host is not None
        return replace(plain_options(**given), invitation="invited" if is_invited else None)

    monkeypatch.setattr(share, "ShareOptions", options)
    return replay


@pytest.fixture
def fresh_accelerate() -> Iterator[None]:
    """Accelerate keeps its settings in classes, where other tests would find them."""
    from accelerate.state import AcceleratorState, GradientState

    def reset() -> None:
        AcceleratorState._reset_state(reset_partial_state=True)
        GradientState._reset_state()

    reset()
    yield
    reset()
