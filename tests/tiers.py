"""A pytest plug-in for the markers that divide the tests between `make test`, `make test-system` and `make test-all`.

Only markers decide a test's tier. The Makefile selects by ``system``, ``quick`` and ``slow``; this module turns
``quick_cases`` and ``each_value_once``, which describe a parametrised test, into those markers on its cases.
"""

from __future__ import annotations

import ast
from collections.abc import Generator, Hashable, Sequence
from pathlib import Path

import pytest

QUICK = "(quick or not system) and not slow and not gpu"
"""The marker expression of `make test`."""


def has_no_quick_test(file: Path) -> bool:
    """Whether the whole file is marked ``system`` and exempts no test, so that `make test` need not import it."""
    text = file.read_text(encoding="utf-8")
    if "mark.quick" in text or "pytestmark" not in text:
        return False
    assignments = [ast.unparse(node) for node in ast.parse(text).body if isinstance(node, ast.Assign)]
    return any(line.startswith("pytestmark = ") and "pytest.mark.system" in line for line in assignments)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.option.markexpr == QUICK and collection_path.match("test_*.py") and has_no_quick_test(collection_path):
        return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Mark the cases of one test function. All of them are here, even if the command line names only one."""
    collected = yield
    if isinstance(collected, list):
        cases = [item for item in collected if isinstance(item, pytest.Function) and hasattr(item, "callspec")]
        if cases and cases[0].get_closest_marker("each_value_once"):
            for case in _redundant([case for case in cases if not case.get_closest_marker("slow")]):
                case.add_marker(pytest.mark.slow)
        if cases and (marker := cases[0].get_closest_marker("quick_cases")):
            _mark_quick(cases, marker.args)
    return collected


def _mark_quick(cases: Sequence[pytest.Function], ids: Sequence[str]) -> None:
    by_id = {case.callspec.id: case for case in cases}
    for case_id in ids:
        if case_id not in by_id:
            message = f"{cases[0].originalname}: quick_cases names {case_id!r}, but the cases are {list(by_id)}"
            pytest.fail(message, pytrace=False)
        by_id[case_id].add_marker(pytest.mark.quick)


def _redundant(cases: Sequence[pytest.Function]) -> list[pytest.Function]:
    """The cases that remain after a greedy choice of cases with every value of each `parametrize`."""
    remaining = {case: _values(case) for case in cases}
    missing = set[Hashable]().union(*remaining.values())
    while missing:
        best = max(remaining, key=lambda case: len(remaining[case] & missing))
        missing -= remaining.pop(best)
    return list(remaining)


def _values(case: pytest.Function) -> set[Hashable]:
    """The value that each `parametrize` gives this case, by identity because many values are not hashable."""
    values = set[Hashable]()
    for marker in case.iter_markers("parametrize"):
        names = marker.args[0]
        if isinstance(names, str):
            names = names.replace(" ", "").split(",")
        values.add((*names, *(id(case.callspec.params[name]) for name in names)))
    return values
