"""Every draft that cannot be run is refused, with what to change."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from planners.graphs import chain, cluster
from shoal.cluster import Cluster, Rule
from shoal.errors import UserError
from shoal.planners import Draft, Stage, check

GRAPH = chain([1.0] * 4, skips=[(0, 2)])
WHERE = cluster([1.0] * 4)
GOOD = (Stage("d00", (0, 1)), Stage("d01", (2, 3)))
OTHER = (Stage("d02", (0,)), Stage("d03", (1, 2, 3)))


def checked(*routes: tuple[int, Sequence[Stage]], batch: int = 8, micro: int = 2, **other: Any) -> None:
    draft = Draft(routes=tuple((share, tuple(stages)) for share, stages in routes), micro=micro)
    check(GRAPH, other.get("where", WHERE), draft, batch=batch, memory=other.get("memory", {}))


def test_good_drafts_pass() -> None:
    checked((8, GOOD), memory={"d00": 1.0})
    checked((5, GOOD), (3, OTHER))
    checked((5, GOOD), (3, (GOOD[0], Stage("d02", (2, 3)))))  # they share a device, and are cut alike
    checked((8, (Stage("d00", (0,)), Stage("d01", (1, 2)), Stage("d00", (3,)))))


@pytest.mark.parametrize(
    ("routes", "problem", "hint"),
    [
        ([], "has no replicas", "at least one"),
        ([(7, GOOD)], "7 samples of a batch of 8", "sum to 8"),
        ([(8, GOOD), (0, OTHER)], "replica 1 has no samples", "remove the replica"),
        ([(5, GOOD), (3, (GOOD[0], *OTHER[1:]))], "'d00' is in replica 0 and in replica 1, and the", "the same stages"),
        ([(8, (Stage("d000", (0, 1, 2, 3)),))], "no such device", "did you mean 'd00'?"),
        ([(8, (GOOD[0], Stage("d01", (2,))))], "no stage computes 'layer03'", "give every layer to a stage"),
        ([(8, (GOOD[0], Stage("d01", (1, 2, 3))))], "'layer01' is on 'd00' and again on 'd01'", "each layer once"),
        ([(8, (GOOD[0], Stage("d01", (2, 3, 4))))], "no such layer", "0 to 3"),
        ([(8, (*GOOD, Stage("d02", ())))], "stage 2 on 'd02' has no layers: 3 stages, 4 layers", "leave the device"),
        ([(8, GOOD[::-1])], "reads 'op1', which stage 1 on 'd00' produces later", "order of the layers"),
        ([(8, (Stage("d00", (0, 2)), Stage("d01", (1, 3))))], "'op1'", "order of the layers"),
    ],
)
def test_what_cannot_be_run(routes: list[tuple[int, Sequence[Stage]]], problem: str, hint: str) -> None:
    with pytest.raises(UserError) as caught:
        checked(*routes)
    assert problem in caught.value.problem and hint in caught.value.hint


def test_an_empty_micro_batch() -> None:
    with pytest.raises(UserError, match="micro-batch has no samples"):
        checked((8, GOOD), micro=0)


def test_the_device_that_lacks_most_is_named() -> None:
    small = cluster([1.0] * 4, memory=1000.0)
    with pytest.raises(UserError, match="'d01' would hold") as caught:
        checked((8, GOOD), where=small, memory={"d00": 1001.0, "d01": 5000.0})
    assert "recompute" in caught.value.hint


def one_host(kind: str, *, memory: float) -> Cluster:
    """Four devices of 1000 bytes each on one host with `memory` bytes."""
    where = cluster([1.0] * 4, memory=1000.0)
    devices = tuple(replace(device, host="h-d00", kind=kind) for device in where.devices)
    return replace(where, devices=devices, hosts={"h-d00": replace(where.hosts["h-d00"], memory_bytes=memory)})


def test_cpu_devices_share_their_hosts_memory() -> None:
    held = {"d00": 900.0, "d01": 800.0}
    with pytest.raises(UserError, match=r"host 'h-d00' would hold 1.7 kB together, on its devices d00, d01, and has"):
        checked((8, GOOD), where=one_host("cpu", memory=1600.0), memory=held)
    checked((8, GOOD), where=one_host("cpu", memory=1700.0), memory=held)


def test_gpus_have_memory_of_their_own() -> None:
    checked((8, GOOD), where=one_host("cuda", memory=1600.0), memory={"d00": 900.0, "d01": 800.0})


def test_a_gradient_needs_a_way_back() -> None:
    one_way = {(0, 1): Rule(latency_s=0.0, bandwidth_bytes_per_s=1.0)}
    where = cluster([1.0] * 4, rules=one_way)
    links: Any = where.links
    where = replace(where, links=replace(links, within_island={}, between=None))
    with pytest.raises(UserError, match="goes from 'd01' to 'd00', and there is no link") as caught:
        checked((8, GOOD), where=where)
    assert "[[link]]" in caught.value.hint
