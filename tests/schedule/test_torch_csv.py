"""What we write, torch reads; what torch writes, we read, and `replay` carries it out."""

from __future__ import annotations

import csv
import io
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.distributed.pipelining import schedules as torch_schedules

from shoal.errors import UserError
from shoal.schedule import Action, from_torch_csv, replay, to_torch_csv
from shoal.schedule._torch_csv import NOT_NEEDED
from shoal.utils import registry


def unit(_: Action) -> float:
    return 1.0


def cells(orders: dict[int, list[Any]]) -> str:
    """As torch's ``_dump_csv``: a row per rank, nothing where a rank idles."""
    text = io.StringIO(newline="")
    csv.writer(text).writerows(orders[rank] for rank in sorted(orders))
    return text.getvalue()


def torch_single(name: str, k: int, m: int) -> dict[int, list[Any]]:
    """The order that torch states for one stage per rank.

    PyTorch 2.16 states a 1F1B for the last rank whose forward passes are 1 … m, where it runs 0 … m-1: put right here.
    """
    schedule = getattr(torch_schedules, name)
    orders = schedule._get_pipeline_order(SimpleNamespace(_num_stages=k, _n_microbatches=m))
    last = [a for a in orders[k - 1] if a is not None and a.computation_type is torch_schedules.FORWARD]
    if last[0].microbatch_index == 1:
        orders[k - 1] = [a._replace(microbatch_index=a.microbatch_index - 1) if a in last else a for a in orders[k - 1]]
    return orders


def torch_multi(name: str, k: int, v: int, m: int) -> dict[int, list[Any]]:
    rounds = max(1, m // k)
    me = SimpleNamespace(
        n_local_stages=v,
        pp_group_size=k,
        _n_microbatches=m,
        microbatches_per_round=m // rounds,
        num_stages=k * v,
        _stages=range(v),  # only their number is asked for
    )
    calculate = getattr(torch_schedules, name)._calculate_single_rank_operations
    return {rank: calculate(me, rank) for rank in range(k)}


def ranks_of(k: int) -> list[str]:
    return [f"d{rank}" for rank in range(k)]


@pytest.mark.system
@settings(max_examples=60, deadline=None)
@given(
    name=st.sampled_from(registry.names("schedule")),
    devices=st.lists(st.sampled_from("abcd"), min_size=1, max_size=7),
    m=st.integers(1, 12),
)
def test_what_is_written_is_read_again_and_torch_reads_the_same(name: str, devices: list[str], m: int) -> None:
    actions = registry.strategy("schedule", name)(devices, m)
    ranks = sorted(actions)
    text = to_torch_csv(actions, ranks)
    back = from_torch_csv(text, ranks)
    assert back.actions == actions
    assert (back.devices, back.microbatches, back.left_out) == (tuple(devices), m, {})
    for device, row in zip(ranks, csv.reader(io.StringIO(text, newline="")), strict=True):
        parsed = [torch_schedules._Action.from_str(cell) for cell in row]
        assert [(a.computation_type.value, a.stage_index, a.microbatch_index) for a in parsed if a is not None] == [
            (a.kind, a.stage, a.microbatch) for a in actions[device]
        ]


@pytest.mark.parametrize("name", registry.names("schedule"))
def test_torch_loads_our_file_and_finds_it_valid(name: str, tmp_path: Path) -> None:
    devices, m = ["a", "b", "c"] * 2, 6
    file = tmp_path / "schedule.csv"
    text = to_torch_csv(registry.strategy("schedule", name)(devices, m), ["a", "b", "c"])
    file.write_text(text, encoding="utf-8", newline="")
    found: list[dict[int, int]] = []

    def validate(orders: dict[int, list[Any]]) -> None:
        found.append(torch_schedules._validate_schedule(orders, 3, 6, m))

    me: Any = SimpleNamespace(pipeline_order={}, _validate_and_set_stage_mapping=validate)
    torch_schedules.PipelineScheduleMulti._load_csv(me, str(file))
    assert found == [{stage: stage % 3 for stage in range(6)}]


@pytest.mark.parametrize(("torchs", "ours"), [("ScheduleGPipe", "gpipe"), ("Schedule1F1B", "1f1b")])
@pytest.mark.parametrize(("k", "m"), [(1, 1), (1, 4), (2, 2), (3, 4), (4, 8), (5, 13)])
def test_torchs_orders_of_one_stage_per_rank_are_ours(torchs: str, ours: str, k: int, m: int) -> None:
    read = from_torch_csv(cells(torch_single(torchs, k, m)), ranks_of(k))
    assert read.actions == registry.strategy("schedule", ours)(ranks_of(k), m)
    assert read.left_out == {"REDUCE_GRAD": k, "WAIT_REDUCE_GRAD": k}


def test_every_kind_of_cell_that_torch_has_is_known() -> None:
    assert {kind.value for kind in torch_schedules._ComputationType} == {*"FBIW", "OVERLAP_F_B", *NOT_NEEDED}


@pytest.mark.parametrize(("k", "v", "m"), [(2, 2, 2), (2, 3, 8), (4, 2, 8), (3, 3, 6), (4, 2, 10), (4, 2, 3)])
def test_torchs_interleaved_order_is_ours(k: int, v: int, m: int) -> None:
    """Also where K does not divide the micro-batches, in the cases that torch allows."""
    read = from_torch_csv(cells(torch_multi("ScheduleInterleaved1F1B", k, v, m)), ranks_of(k))
    assert read.actions == registry.strategy("schedule", "interleaved")(ranks_of(k) * v, m)


@pytest.mark.parametrize(
    ("name", "k", "v", "m"),
    [
        ("ScheduleInterleaved1F1B", 4, 2, 8),
        ("ScheduleInterleavedZeroBubble", 4, 2, 8),
        ("ScheduleZBVZeroBubble", 4, 2, 8),
        ("ScheduleDualPipeV", 4, 2, 8),
    ],
)
def test_torchs_orders_can_be_carried_out(name: str, k: int, v: int, m: int) -> None:
    """Stages in turns or in a V, whole and split backward passes, overlaps."""
    read = from_torch_csv(cells(torch_multi(name, k, v, m)), ranks_of(k))
    assert len(read.devices) == k * v
    assert read.microbatches == m
    result = replay(read.actions, read.devices, m, seconds=unit)
    assert sum(result.busy.values()) == sum(map(len, read.actions.values()))


def test_backward_passes_the_other_way_round_are_refused() -> None:
    """Torch's breadth-first schedule reverses them; here gradients are summed in the order of the micro-batches."""
    read = from_torch_csv(cells(torch_multi("ScheduleLoopedBFS", 2, 3, 5)), ranks_of(2))
    with pytest.raises(UserError, match="stage 4, micro-batch 4: B comes before that of micro-batch 0"):
        replay(read.actions, read.devices, read.microbatches, seconds=unit)


def test_communication_is_left_out_and_counted() -> None:
    """The format with communication, lowered by torch itself."""
    plain = torch_single("Schedule1F1B", 3, 4)
    bare = {rank: [a for a in order if a is not None and a.is_compute_op] for rank, order in plain.items()}
    lowered: Any = {rank: torch_schedules._add_unshard_reshard(order) for rank, order in bare.items()}
    lowered = torch_schedules._add_send_recv(lowered, stage_to_rank=lambda stage: stage, num_stages=3)
    read = from_torch_csv(cells(lowered), ranks_of(3))
    assert read.actions == registry.strategy("schedule", "1f1b")(ranks_of(3), 4)
    messages = dict.fromkeys(("SEND_F", "RECV_F", "SEND_B", "RECV_B"), 8)
    assert {kind: n for kind, n in read.left_out.items() if kind in messages} == messages
    assert read.left_out["UNSHARD"] == 3


def test_idle_cells_and_spaces_mean_nothing_and_a_device_may_have_nothing_to_do() -> None:
    read = from_torch_csv("0F0, 1F0,,1B0 ,0B0,\n,,\n", ["a", "b"])
    assert read.actions == {
        "a": (Action("F", 0, 0), Action("F", 1, 0), Action("B", 1, 0), Action("B", 0, 0)),
        "b": (),
    }
    assert read.devices == ("a", "a")


def test_an_overlap_is_done_one_after_the_other() -> None:
    read = from_torch_csv("0F0,(0F1;0B0)OVERLAP_F_B,0B1", ["a"])
    assert [(a.kind, a.microbatch) for a in read.actions["a"]] == [("F", 0), ("F", 1), ("B", 0), ("B", 1)]


@pytest.mark.parametrize(
    ("text", "ranks", "message"),
    [
        ("0F0,0B0\n1F0,1Q0\n", ["a", "b"], "line 2: plan.schedule: not an action of a schedule, got '1Q0'"),
        ("0F0,0B", ["a"], "got '0B'"),
        ("0F0,0B0x", ["a"], "got '0B0x'"),
        ("0F0,(0F1;B)OVERLAP_F_B", ["a"], "got 'B'"),
        ("0F0,0B0\n1F0,1B0\n", ["a"], "the schedule has 2 rows, but there are 1 ranks"),
        ("0F0,0B0\n0F0,0B0\n", ["a", "b"], "stage 0 is at 'a' and at 'b'"),
        ("0F0,0B0\n2F0,2B0\n", ["a", "b"], "nothing is done at stage 1"),
        (",\n", ["a"], "nothing is done at stage 0"),
        ("0F0\n1F0\n", ["a", "a"], "a device has two ranks"),
    ],
)
def test_what_is_no_schedule_is_refused(text: str, ranks: Sequence[str], message: str) -> None:
    with pytest.raises(UserError) as caught:
        from_torch_csv(text, ranks)
    assert message in str(caught.value)


@pytest.mark.parametrize("ranks", [["a"], ["a", "a"], ["a", "b", "c"]])
def test_every_device_is_one_rank(ranks: Sequence[str]) -> None:
    with pytest.raises(UserError, match="the ranks are not the schedule's devices, a, b"):
        to_torch_csv({"a": [], "b": []}, ranks)
