from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from concurrent.futures import Executor

import pytest

from released import runs


@pytest.fixture(scope="session")
def steady() -> Iterator[Executor]:
    """A process whose kernels do not hang on the processor, for all tests of this folder."""
    with runs.steady() as process:
        process.submit(runs.start_quickly).result()
        yield process


@pytest.fixture(scope="session")
def exact(steady: Executor) -> Mapping[str, bool]:
    """Precision → whether its kernels give the recorded bits."""
    recorded = json.loads((runs.HERE / "digests.json").read_text())["canary"]
    return {precision: made == recorded[precision] for precision, made in steady.submit(runs.canary).result().items()}
