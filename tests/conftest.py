"""Test-wide habits: one intra-op thread (bits depend on the count), tests/ on the path for shared references, and
signals as in a terminal: under nohup or in a script's background, tests and what they start would ignore some; and no
long wait where a name server loses a question, in any process that tests start. Nor is all of torch searched for
garbage again and again, which took a tenth of the time.

tiers.py divides the tests between `make test` and `make test-system`. What keeps both short is here and in soak.py: of
tests whose every case is a run of several workers, a product of parameters is tried in a selection that has every value
of each; and the tests of a file share captured graphs."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Hashable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import settings

from shoal.compress import _fused
from shoal.core import loading
from shoal.runtime.worlds.process_addresses import ask_again_soon

ask_again_soon()
gc.set_threshold(50_000)
os.environ["SHOAL_CPU_BFLOAT16"] = "0"  # pretrained models get the same default precision on every CPU
for number, usual in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, usual)
sys.path.insert(0, str(Path(__file__).parent))

import soak  # noqa: E402 - it is in tests/
import tiers  # noqa: E402

WHOLE_RUNS = {"dropin", "mixing", "worker"}
CAPTURING = {"graph", "worker"}


def pytest_configure(config: pytest.Config) -> None:
    soak.thorough = "not slow" not in config.option.markexpr
    examples = 100 if soak.thorough else 30
    # A busy machine is not a failure, and the same examples every time leave nothing to chance.
    settings.register_profile("shoal", deadline=None, derandomize=True, database=None, max_examples=examples)
    settings.load_profile("shoal")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    quick = config.option.markexpr.startswith("not system and") and collection_path.match("test_*.py")
    return (quick and tiers.has_no_quick_test(collection_path)) or None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark as slow what a product of parameters has beyond a selection with every value of each; and let one process
    have all tests of a file that captures models, or each would capture them. Then assign the tiers."""
    for item in items:
        if item.path.parent.name in CAPTURING and item.get_closest_marker("xdist_group") is None:
            item.add_marker(pytest.mark.xdist_group(f"{item.path.parent.name} {item.path.stem}"))
    runs = [item for item in items if item.path.parent.name in WHOLE_RUNS and not item.get_closest_marker("slow")]
    for _, group in groupby(runs, lambda item: item.nodeid.partition("[")[0]):
        cases = [(item, _chosen(item)) for item in group]
        for item in _beyond(cases):
            item.add_marker(pytest.mark.slow)
    tiers.mark_system_tests(items)


def _chosen(item: pytest.Item) -> set[Hashable]:
    """What each `parametrize` of a test has chosen for it."""
    params = item.callspec.params if isinstance(item, pytest.Function) and hasattr(item, "callspec") else {}
    marks = [mark.args[0] for mark in item.iter_markers("parametrize")]
    together = [mark.replace(" ", "").split(",") if isinstance(mark, str) else mark for mark in marks]
    return {(*names, *(id(params[name]) for name in names)) for names in together}


def _beyond(cases: Sequence[tuple[pytest.Item, set[Hashable]]]) -> list[pytest.Item]:
    missing, rest = set[Hashable]().union(*(chosen for _, chosen in cases)), list(cases)
    while missing:
        best = max(rest, key=lambda case: len(case[1] & missing))
        missing -= best[1]
        rest.remove(best)
    return [item for item, chosen in rest if chosen]


def pytest_collection_finish() -> None:
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def _no_earlier_codec_use() -> None:
    """Whether small tensors go to the codec kernels must not depend on earlier tests."""
    _fused._elements_seen = 0


@pytest.fixture(scope="module", autouse=True)
def _graphs_of_this_file() -> dict[str, Any]:
    """Graphs that earlier tests of the file have captured. Every file starts with an empty cache."""
    loading._captured.clear()
    return {}


@pytest.fixture(autouse=True)
def _graph_cache(request: pytest.FixtureRequest, _graphs_of_this_file: dict[str, Any]) -> Iterator[None]:
    """Preload the product's graph cache, which then evicts as usual. A test that patches code, which the cache's key
    cannot see, neither gets graphs nor leaves any."""
    shared = {} if "monkeypatch" in request.fixturenames else _graphs_of_this_file
    _graphs_of_this_file.update(loading._captured)  # from fixtures with a wider scope
    loading._captured.clear()
    loading._captured.update(shared)
    yield
    shared.update(loading._captured)
    loading._captured.clear()
