"""Settings for all tests.

Torch uses one intra-op thread, because results depend on the count. Signals are handled as in a terminal, even under
nohup. Name lookups are retried early, and the garbage collector skips imported modules. The tests of a file share
captured graphs. tiers.py and soak.py divide the tests between the tiers.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Iterator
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
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # in new processes; a spinning thread takes another test's core
for number, usual in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, usual)
sys.path.insert(0, str(Path(__file__).parent))

import cpu_time  # noqa: E402 - it is in tests/
import forks  # noqa: E402
import soak  # noqa: E402
import tiers  # noqa: E402

CAPTURING = {"graph", "worker"}


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(tiers)
    config.pluginmanager.register(cpu_time)
    if config.option.markexpr != tiers.QUICK:  # whose real runs have no pretrained model
        forks.preload_pretrained()
    soak.thorough = "not slow" not in config.option.markexpr
    examples = 100 if soak.thorough else 30
    # A busy machine is not a failure, and the same examples every time leave nothing to chance.
    settings.register_profile("shoal", deadline=None, derandomize=True, database=None, max_examples=examples)
    settings.load_profile("shoal")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give all tests of a file that captures models to one process, or each process would capture them."""
    for item in items:
        if item.path.parent.name in CAPTURING and item.get_closest_marker("xdist_group") is None:
            item.add_marker(pytest.mark.xdist_group(f"{item.path.parent.name} {item.path.stem}"))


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
    cannot see, neither gets graphs nor leaves any, unless it is marked ``shares_graphs``."""
    isolated = "monkeypatch" in request.fixturenames and not request.node.get_closest_marker("shares_graphs")
    shared = {} if isolated else _graphs_of_this_file
    _graphs_of_this_file.update(loading._captured)  # from fixtures with a wider scope
    loading._captured.clear()
    loading._captured.update(shared)
    yield
    shared.update(loading._captured)
    loading._captured.clear()
