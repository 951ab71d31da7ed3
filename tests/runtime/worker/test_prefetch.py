"""A member of a pool says what it downloads in advance, and can decline that."""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path

import pytest

from runtime.worker.test_own_trouble import members_of
from runtime.worker.test_pooled_faults import A, B, C, D, E, plans_once
from shoal.job import Job
from shoal.runtime.worker import worker

pytestmark = pytest.mark.system

__all__ = ["plans_once"]


class RemoteWeights:
    """Each parameter takes a byte. Background downloads never complete."""

    def __init__(self) -> None:
        self._held: set[str] = set()
        self.requested: Collection[str] = ()

    def missing_bytes(self, parameters: Collection[str]) -> int:
        return len({*parameters} - self._held)

    async def fetch(self, parameters: Collection[str], progress: Callable[[int, int], None]) -> None:
        self._held.update(parameters)

    def prefetch(self, parameters: Collection[str]) -> None:
        self.requested = parameters


def test_a_spare_announces_its_prefetch_unless_it_has_declined(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sources = [RemoteWeights() for _ in range(5)]
    monkeypatch.setattr(worker, "LocalWeights", iter(sources).__next__)
    members = members_of("pooled", make_job, tmp_path)
    members.own_jobs = {E: members.job.with_values({"run.prefetch": False})}
    session = members.run((A, B, C, D, E))
    assert session.fields(A, "plan")[0]["spares"] == [D, E]
    (requested,) = [source.requested for source in sources if source.requested]
    (note,) = session.fields(D, "note")
    assert note["text"].startswith(f"downloading {len(requested)} B of layers that this member could take over")
    assert not session.fields(E, "note")
