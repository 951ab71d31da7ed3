"""The processes' checkpoint files hold no tensor twice, and resume to the bit."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from shoal.errors import UserError
from shoal.integrations import wrapping
from wrapper import oracles
from wrapper.loops import Loops
from wrapper.oracles import Values, assert_close, run, values, wrap

pytestmark = pytest.mark.system

PROCESSES, PERIOD, STEPS = 3, 3, 7
SAVED = (2, 3, 4)


def trained(rank: int, folder: str, mixing: str, options: dict[str, Any], start: int) -> Values:
    """The optimizer has no state, so the processes' files are the whole checkpoint."""
    model = oracles.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with wrap(model, optimizer, mixing, options=options, drift_alarm=9.0) as ddp:
        if start:
            wrapping.resume(f"{folder}/{start}/", ddp, step=start)
        for t in range(start, STEPS):
            oracles.steps(ddp, optimizer, rank, range(t, t + 1), n=PROCESSES)
            if not start and t + 1 in SAVED:
                with ddp.averaged():
                    wrapping.save(f"{folder}/{t + 1}/", ddp)
    return values(model)


def stored_models(folder: Path) -> float:
    """The bytes of all tensors in the files, as a multiple of the model's."""
    sizes: list[int] = []
    for file in folder.iterdir():
        torch.load(file, weights_only=True, map_location=lambda storage, _: sizes.append(storage.nbytes()) or storage)
    return sum(sizes) / sum(p.nbytes for p in oracles.model().parameters())


@pytest.mark.parametrize(
    ("mixing", "options"),
    [
        ("diloco", {"period": PERIOD}),
        ("diloco", {"period": PERIOD, "overlap": 1, "codec": "int8"}),
        ("all-reduce", {"codec": "int8"}),
    ],
)
def test_shared_state_is_stored_once(loops: Loops, tmp_path: Path, mixing: str, options: dict[str, Any]) -> None:
    whole = run(loops, PROCESSES, trained, str(tmp_path), mixing, options, 0)
    for start in SAVED:
        resumed = run(loops, PROCESSES, trained, str(tmp_path), mixing, options, start)
        for found, expected in zip(resumed, whole, strict=True):
            assert_close(found, expected, atol=0)
    if "codec" not in options:
        # Each replica and the outer model; after an outer step they are equal, and there is momentum.
        expected_sizes = [PROCESSES + 1, 2, PROCESSES + 2]
        assert [stored_models(tmp_path / str(step)) for step in SAVED] == pytest.approx(expected_sizes, abs=0.1)


def test_files_of_different_checkpoints_are_refused(loops: Loops, tmp_path: Path) -> None:
    arguments = str(tmp_path), "diloco", {"period": PERIOD}
    run(loops, PROCESSES, trained, *arguments, 0)
    shutil.copy(tmp_path / "3" / "shoal-rank-1-of-3.pt", tmp_path / "4")
    for error in loops.run(PROCESSES, trained, *arguments, 4):
        assert isinstance(error, UserError) and "belong to different checkpoints" in str(error), error
