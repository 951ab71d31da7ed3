"""Which tests `make test` runs, and which are left to `make test-system`.

A test is a system test if it has the marker ``system``, lies in one of `FOLDERS` or uses one of `FIXTURES`. The marker
``quick`` exempts a test from the last two rules; ``quick(cases=1)`` exempts only its first case.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import pytest

FOLDERS = {"dropin", "integrations", "worker"}
"""Their tests are whole training runs of several workers."""
FIXTURES = {"crowd", "loops", "machines", "own_labs", "steady", "tiny_job"}
"""They provide real processes or network namespaces, or a job for whole commands."""


def mark_system_tests(items: Iterable[pytest.Item]) -> None:
    """Give the marker ``system`` to the tests that the rules select."""
    exempted = Counter[str]()
    for item in items:
        if item.path.parent.name not in FOLDERS and FIXTURES.isdisjoint(getattr(item, "fixturenames", ())):
            continue
        quick, test = item.get_closest_marker("quick"), item.nodeid.partition("[")[0]
        if quick and not item.get_closest_marker("slow") and exempted[test] != quick.kwargs.get("cases"):
            exempted[test] += 1
        else:
            item.add_marker(pytest.mark.system)
