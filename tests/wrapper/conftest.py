"""One process pool for all tests of the wrapper."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from wrapper.loops import Loops


@pytest.fixture(scope="session")
def loops() -> Iterator[Loops]:
    crowd = Loops()
    yield crowd
    crowd.close()
