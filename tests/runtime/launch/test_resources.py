"""The memory that a member offers to the planner."""

from __future__ import annotations

from dataclasses import replace

import pytest

from shoal.cluster import local
from shoal.runtime.launch.heap import MEMBER_BYTES
from shoal.runtime.launch.resources import less_overhead


@pytest.mark.parametrize(
    ("kind", "memory", "left"), [("cpu", 1e9, 1e9 - MEMBER_BYTES), ("cpu", MEMBER_BYTES / 2, 1.0), ("cuda", 1e9, 1e9)]
)
def test_a_members_overhead_is_taken_from_main_memory_only(kind: str, memory: float, left: float) -> None:
    cluster = local(1)
    device = replace(cluster.devices[0], kind=kind, memory_bytes=memory)
    assert less_overhead(replace(cluster, devices=(device,))).devices == (replace(device, memory_bytes=left),)
