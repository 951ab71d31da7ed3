from __future__ import annotations

from collections.abc import Iterator

import pytest

from offline import offline


@pytest.fixture(autouse=True)
def _offline() -> Iterator[None]:
    with offline():
        yield
