"""Where tests marked ``gpu`` compute: on this machine's GPUs, or where ``SHOAL_TEST_DEVICE`` says.

With ``SHOAL_TEST_DEVICE=cpu`` the bodies that make sense there run without a GPU. Other tests of this folder need none.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest
import torch

from runtime.worker.conftest import job_file
from wrapper.loops import Loops

__all__ = ["job_file"]


@pytest.fixture(scope="session")
def device() -> str:
    """One device, which several workers may share."""
    named = os.environ.get("SHOAL_TEST_DEVICE")
    if named is None and not torch.cuda.is_available():
        pytest.skip("there is no GPU; with SHOAL_TEST_DEVICE=cpu this runs on the CPU")
    return named or "cuda:0"


@pytest.fixture(scope="session")
def card(device: str) -> str:
    """The same, where a CPU will not do."""
    if not device.startswith("cuda"):
        pytest.skip("only a GPU has streams, graphs and page-locked memory")
    return device


@pytest.fixture(scope="session")
def cards(card: str) -> list[str]:
    """Two GPUs."""
    if (count := torch.cuda.device_count()) < 2:
        pytest.skip(f"needs two GPUs, and there is {count}")
    return ["cuda:0", "cuda:1"]


@pytest.fixture(scope="session")
def loops() -> Iterator[Loops]:
    crowd = Loops()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("wrapper.loops.PATIENCE", 240.0)  # kernels may have to be compiled
        yield crowd
    crowd.close()
