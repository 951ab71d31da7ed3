"""What a person reads of the GPUs that a run uses; no GPU is needed."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.cli.running import _opening_line
from shoal.runtime.launch.preparation import slots
from shoal.runtime.launch.preparation.prepare import prepare

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    ("gpus", "workers", "said"),
    [
        (0, None, "1 thread per worker"),
        (1, None, "1 thread per worker, 1 GPU"),
        (3, None, "1 thread per worker, 3 GPUs"),
        (3, 2, "1 thread per worker, 2 GPUs"),
        (1, 4, "1 thread per worker, 4 workers share 1 GPU"),
    ],
)
def test_a_run_says_which_gpus_it_uses(
    tiny_job: Path, monkeypatch: pytest.MonkeyPatch, gpus: int, workers: int | None, said: str
) -> None:
    monkeypatch.setattr(slots, "gpus", lambda: tuple(slots.GpuInfo(f"GPU-{n}", 16e9) for n in range(gpus)))
    assert _opening_line(prepare(tiny_job, workers=workers)).endswith(said)
