"""Settings for all tests.

Torch uses one intra-op thread, because results depend on the count. Signals are handled as in a terminal, even under
nohup. Name lookups are retried early, and the garbage collector skips imported modules.
tiers.py and soak.py divide the tests between the tiers.
"""

from __future__ import annotations

import atexit
import gc
import logging
import os
import signal
import sys
from collections.abc import Generator
from pathlib import Path

import pytest
import torch
from hypothesis import settings

from shoal.compress import _fused
from shoal.hub.hub_requests import LONGEST_TIMEOUT_S
from shoal.worlds.process_addresses import ask_again_soon

ask_again_soon()
logging.getLogger().addHandler(logging.NullHandler())  # libraries do not log into a command's captured errors
atexit.register(gc.unfreeze)  # Triton would report the frozen objects as leaks
os.environ["SHOAL_CPU_BFLOAT16"] = "0"  # pretrained models get the same default precision on every CPU
os.environ["SHOAL_KEEP_AWAKE"] = "0"  # tests leave the power management of this machine alone
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # in new processes; a spinning thread takes another test's core
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # as the command does, before forked ones import torch
if int(os.environ.get("HF_HUB_ETAG_TIMEOUT") or 0) > LONGEST_TIMEOUT_S:  # the oracles download without Shoal
    os.environ["HF_HUB_ETAG_TIMEOUT"] = str(LONGEST_TIMEOUT_S)
for number, usual in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, usual)
sys.modules["bitsandbytes"] = None  # the oracles would import it, and it would try to download a kernel
sys.path.insert(0, str(Path(__file__).parent))

import cpu_time  # noqa: E402 - it is in tests/
import forks  # noqa: E402
import graphs  # noqa: E402
import scheduling  # noqa: E402
import shortcuts  # noqa: E402
import soak  # noqa: E402
import tiers  # noqa: E402


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(tiers)
    config.pluginmanager.register(cpu_time)
    config.pluginmanager.register(graphs)
    config.pluginmanager.register(scheduling)
    graphs.install()
    shortcuts.install()
    if config.option.markexpr != tiers.QUICK:  # whose real runs have no pretrained model
        forks.preload_everything()
    soak.thorough = "not slow" not in config.option.markexpr
    examples = 100 if soak.thorough else 30
    # A busy machine is not a failure, and the same examples every time leave nothing to chance.
    settings.register_profile("shoal", deadline=None, derandomize=True, database=None, max_examples=examples)
    settings.load_profile("shoal")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def _no_earlier_codec_use() -> None:
    """Whether small tensors go to the codec kernels must not depend on earlier tests."""
    _fused._elements_seen = 0


@pytest.fixture(scope="module", autouse=True)
def _frozen_survivors() -> None:
    """Workers collect garbage whenever they plan, and would search all that earlier files have imported or cached."""
    gc.collect()
    gc.freeze()
