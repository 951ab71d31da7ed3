"""One variable keeps Shoal from tuning the allocator."""

from unittest import mock

import pytest

from shoal.devices import heap, malloc
from shoal.memory._place import Disk
from shoal.utils import system


@pytest.mark.parametrize("value", ["0", "1"])
def test_the_switch_covers_workers_and_offloading(tmp_path, monkeypatch, value):
    libc = mock.Mock()
    monkeypatch.setattr(system, "libc", lambda: libc)
    monkeypatch.setenv(malloc.SWITCH, value)
    with heap.within(1e12, tight=False):
        Disk(tmp_path)
        heap.trim()
    assert bool(libc.mock_calls) == (value == "1")
