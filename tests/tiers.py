"""Which tests `make test` runs, and which are left to `make test-system`.

A test is a system test if it

* has the marker ``system``,
* lies in one of `FOLDERS`, or uses one of `FIXTURES`, or
* lies in one of `SAMPLED` and is not the first case of its file.

The marker ``quick`` exempts a test from the last two rules; ``quick(cases=1)`` exempts only its first case.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import pytest

FOLDERS = {"dropin", "integrations", "predict", "jobs", "worker"}
"""Their tests are whole training runs of several workers, real or simulated."""
FIXTURES = {"crowd", "loops", "machines", "own_labs", "steady", "tiny_job"}
"""They provide real processes or network namespaces, or a job for whole commands."""
SAMPLED = {"graph", "mixing", "planners"}
"""Their tests capture models, search for plans or simulate many runs. A file begins with its main contract."""


def has_no_quick_test(file: Path) -> bool:
    """Whether its text shows that, so that `make test` need not import it."""
    text = file.read_text(encoding="utf-8")
    marked = "\npytestmark = pytest.mark.system\n" in text
    return marked or (file.parent.name in FOLDERS and "mark.quick" not in text)


def mark_system_tests(items: Iterable[pytest.Item]) -> None:
    """Give the marker ``system`` to the tests that the rules select."""
    exempted, sampled = Counter[str](), set[Path]()
    for item in items:
        folder, test = item.path.parent.name, item.nodeid.partition("[")[0]
        heavy = folder in FOLDERS or not FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))
        if item.get_closest_marker("system") or not (heavy or folder in SAMPLED):
            continue
        quick = item.get_closest_marker("quick")
        if item.get_closest_marker("slow"):
            item.add_marker(pytest.mark.system)
        elif quick and exempted[test] != quick.kwargs.get("cases"):
            exempted[test] += 1
        elif not (heavy or quick or item.path in sampled):
            sampled.add(item.path)
        else:
            item.add_marker(pytest.mark.system)
