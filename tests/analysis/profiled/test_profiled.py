"""Traces of PyTorch's profiler: exact sums on made ones, of any version's writing, and a real one."""

from __future__ import annotations

import gzip
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from cli.conftest import Ran
from shoal.analysis.profiled import recording
from shoal.analysis.profiled.operators import learn, points
from shoal.analysis.profiled.rank import read, read_ranks
from shoal.analysis.profiled.reading import events, find
from shoal.core.durations import Sizes
from shoal.errors import UserError


def x(cat: str, name: str, ts: float, dur: float, tid: int = 1, **args: Any) -> dict[str, Any]:
    """A complete event; microseconds."""
    return {"ph": "X", "cat": cat, "name": name, "pid": 7, "tid": tid, "ts": ts, "dur": dur, "args": args}


BACK = "autograd::engine::evaluate_function: "
LINEAR = {"Input Dims": [[4, 32], [64, 32], [64]], "External id": 10, "Sequence number": 5}
GPU = [
    x("user_annotation", "ProfilerStep#3", 0, 1000),
    x("user_annotation", "ProfilerStep#4", 1000, 1000),
    x("user_annotation", "enumerate(DataLoader)#_SingleProcessDataLoaderIter.__next__", 0, 100),
    x("cpu_op", "aten::linear", 100, 50, **LINEAR),
    x("cpu_op", "aten::addmm", 110, 30, **{"External id": 11, "Sequence number": 6}),
    x("cpu_op", "aten::relu", 160, 10, **{"Input Dims": [[4, 64]], "External id": 12, "Sequence number": 7}),
    x("cpu_op", BACK + "ReluBackward0", 300, 9, 2, **{"External id": 20, "Sequence number": 7}),
    x("cpu_op", BACK + "AddmmBackward0", 310, 9, 2, **{"External id": 22, "Sequence number": 6}),
    x("kernel", "gemm", 200, 300, 9, **{"External id": 11}),
    x("kernel", "relu", 500, 20, 9, **{"External id": 12}),
    x("kernel", "relu back", 520, 40, 9, **{"External id": 21}),
    x("kernel", "gemm back", 560, 600, 9, **{"External id": 23}),
    x("kernel", "ncclDevKernel_AllReduce", 1060, 500, 10),
    x("gpu_memcpy", "Memcpy HtoD", 1500, 100, 11),
]  # fmt: skip


def written(path: Path, found: list[dict[str, Any]], *, rank: int | None = None) -> Path:
    about = {} if rank is None else {"distributedInfo": {"backend": "nccl", "rank": rank, "world_size": 2}}
    text = json.dumps({"schemaVersion": 1, **about, "traceEvents": found, "traceName": "x"})
    path.write_bytes(gzip.compress(text.encode()) if path.suffix == ".gz" else text.encode())
    return path


def test_what_happens_at_once_counts_once_and_the_rest_is_idle(tmp_path: Path) -> None:
    found = read(written(tmp_path / "a.json.gz", GPU, rank=1))
    assert (found.name, found.steps, found.gpu) == ("1", 2, True)
    assert found.step_s == pytest.approx(1e-3)
    # Kernels from 200 to 1160, then NCCL alone until 1560, the copy until 1600, and data from 0 to 100.
    assert found.spent == pytest.approx({"computing": 480e-6, "talking": 200e-6, "copying": 20e-6, "data": 50e-6})
    assert found.idle_s == pytest.approx(250e-6)
    assert found.longest[0] == ("gemm back", pytest.approx(300e-6))


def test_operators_have_their_kernels_and_what_comes_back(tmp_path: Path) -> None:
    found = points([written(tmp_path / "a.json", GPU)])
    assert found.keys() == {"linear", "relu"}
    (linear,), (relu,) = found["linear"], found["relu"]
    assert linear.sizes == Sizes(4, 64, 32) and relu.sizes == Sizes(4, 64)
    assert (linear.forward_s, linear.backward_s) == pytest.approx((300e-6, 600e-6))
    assert (relu.forward_s, relu.backward_s) == pytest.approx((20e-6, 40e-6))


def old(found: list[dict[str, Any]]) -> str:
    """A bare list, other capitals, no shapes."""
    kinds = {"cpu_op": "Operator", "kernel": "Kernel", "gpu_memcpy": "Memcpy"}
    return json.dumps([{**e, "cat": kinds.get(e["cat"], e["cat"]), "args": {"External id": 1}} for e in found])


@pytest.mark.parametrize(
    "text",
    [
        old(GPU),
        json.dumps({"traceEvents": GPU})[:-40],  # the disk was full
        json.dumps({"traceEvents": GPU}, indent=2),
        json.dumps({"deviceProperties": [{"name": "x" * 3000}], "traceEvents": GPU}),
    ],
    ids=["old", "torn", "spaced", "long head"],
)
def test_whatever_profilers_have_written_is_read(tmp_path: Path, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.analysis.profiled.reading.PIECE", 500)
    (tmp_path / "t.json").write_text(text)
    found = list(events(tmp_path / "t.json"))
    assert [event["name"] for event in found] == [event["name"] for event in GPU][: len(found)]
    assert len(found) >= len(GPU) - 1
    assert read(tmp_path / "t.json").spent["computing"] == pytest.approx(480e-6)


def test_memory_is_bounded_and_sums_stay_near(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recording, "KEPT", 100)
    activity = recording.Activity()
    for n in range(10_000):
        activity.add(n, n + 0.9)
        assert len(activity._kept) <= 200
    total = sum(stop - start for start, stop in activity.joined())
    assert 9_000 <= total <= 10_000


def test_what_is_no_trace(tmp_path: Path) -> None:
    (tmp_path / "job.json").write_text('{"precious": 1}')
    assert find(tmp_path) == [] and find(tmp_path / "job.json") == []
    with pytest.raises(UserError, match="not a Chrome trace"):
        list(events(tmp_path / "job.json"))
    with pytest.raises(UserError, match="nothing was computed"):
        read(written(tmp_path / "empty.json", []))
    with pytest.raises(UserError, match="no operator has enough sizes"):
        learn([written(tmp_path / "few.json", GPU)], dtype="float32")


@pytest.mark.system
def test_a_real_trace_is_explained_and_learned_from(tmp_path: Path, shoal: Callable[..., Ran]) -> None:
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], record_shapes=True) as profiler:
        for n in range(10):
            model = torch.nn.Sequential(torch.nn.Linear(16, 16 * (n + 1)), torch.nn.ReLU())
            model(torch.ones(8, 16)).sum().backward()
            profiler.step()
    profiler.export_chrome_trace(str(tmp_path / "t.json"))
    found = points([tmp_path / "t.json"])["linear"]
    assert {point.sizes for point in found} == {Sizes(8, 16 * (n + 1), 16) for n in range(10)}
    assert all(point.forward_s > 0 and (point.backward_s or 0) > 0 for point in found)
    told = shoal("explain", tmp_path, "--json")
    assert told.status == 0, told.err
    (only,) = json.loads(told.out)["ranks"]
    assert only["spent"]["computing"] > 0 and not only["gpu"]
    learned = shoal("probe", "--operators", "--traces", tmp_path / "t.json", "--out", tmp_path / "p.json", "--json")
    assert learned.status == 0, learned.err
    assert "linear" in [each["operator"] for each in json.loads(learned.out)["operators"]]


def test_ranks_are_shown_beside_one_another(tmp_path: Path, shoal: Callable[..., Ran]) -> None:
    slow = [{**e, "dur": 900} if e["name"] == "gemm back" else e for e in GPU]
    written(tmp_path / "0.json", GPU, rank=0)
    written(tmp_path / "1.json.gz", slow, rank=1)
    told = shoal("explain", tmp_path)
    assert told.status == 0, told.err
    assert "1 is busy longest" in told.out and "the others wait for it" in told.out
    refused = shoal("explain", tmp_path, "--what-if", "link a-b 2x")
    assert refused.status == 2 and "only Shoal's own runs can be simulated" in refused.err


def on_device(cat: str, name: str, ts: float, dur: float, **args: Any) -> dict[str, Any]:
    return x(cat, name, ts, dur, **args) | {"pid": 0}


def host_ahead(*, busy_until: float = 0, first_step: int = 0, kernel_us: float = 10_000) -> list[dict[str, Any]]:
    """Three steps, each of which takes the host 2 ms to queue. The kernels come first in the file."""
    kernels = [on_device("kernel", "gemm", busy_until + kernel_us * n, kernel_us, correlation=n + 1) for n in range(3)]
    return kernels + [
        event
        for n in range(3)
        for event in (
            x("user_annotation", f"ProfilerStep#{first_step + n}", 2000 * n, 2000),
            x("cpu_op", "aten::mm", 2000 * n, 100),
            x("cuda_runtime", "cudaLaunchKernel", 2000 * n, 10, correlation=n + 1),
        )
    ]


@pytest.mark.parametrize("busy_until", [0, 25_000], ids=["idle at first", "busy with unrecorded steps"])
def test_a_step_ends_with_its_kernels(tmp_path: Path, busy_until: float) -> None:
    later = [x("cuda_runtime", "cudaLaunchKernel", 7000, 10, correlation=9)]
    later += [on_device("kernel", "evaluation", 90_000, 5000, correlation=9)]
    found = read(written(tmp_path / "t.json", host_ahead(busy_until=busy_until) + later))
    assert (found.step_s, found.spent["computing"], found.idle_s) == pytest.approx((0.01, 0.01, 0.0))


@pytest.mark.parametrize(
    ("names", "rank", "name"),
    [
        (("worker0.1700000000001.pt.trace.json.gz", "worker0.1700000000002.pt.trace.json.gz"), None, "worker0"),
        (("a.json", "b.json"), 1, "1"),
        (("trace_5.json", "trace_9.json"), None, "trace_5.json"),
    ],
)
def test_two_recordings_of_one_worker_are_one_rank(
    tmp_path: Path, shoal: Callable[..., Ran], names: tuple[str, str], rank: int | None, name: str
) -> None:
    written(tmp_path / names[0], host_ahead(), rank=rank)
    written(tmp_path / names[1], host_ahead(first_step=9, kernel_us=20_000), rank=rank)
    (only,) = read_ranks(find(tmp_path))
    assert (only.name, only.steps, only.recordings, only.step_s) == (name, 6, 2, pytest.approx(0.015))
    assert only.longest == (("gemm", pytest.approx(0.015)),)
    out = shoal("explain", tmp_path).out
    assert "6 in 2 recordings" in out and "wait for it" not in out


def test_unrelated_traces_do_not_wait_for_each_other(tmp_path: Path, shoal: Callable[..., Ran]) -> None:
    written(tmp_path / "before.json", host_ahead(kernel_us=20_000))
    written(tmp_path / "after.json", host_ahead())
    out = shoal("explain", tmp_path).out
    assert "before.json" in out and "after.json" in out and "separate runs" in out and "wait for it" not in out


def test_an_unknown_devices_activity_is_reported_as_unknown(tmp_path: Path, shoal: Callable[..., Ran]) -> None:
    found = [
        x("user_annotation", "ProfilerStep#1", 0, 1000),
        x("cpu_op", "aten::mm", 0, 990),  # the host waits for the device inside its operators
        x("npu_runtime", "submit", 0, 980),
        x("custom_host_range", "logging", 0, 1000),
        on_device("npu_events", "fc\x1b[2J", 100, 550),
        x("Trace", "PyTorch Profiler (0)", 0, 1000) | {"pid": "Spans"},
    ]
    rank = read(written(tmp_path / "t.json", found))
    assert (rank.spent["computing"], rank.unknown_s, rank.idle_s) == pytest.approx((0.0, 550e-6, 450e-6))
    out = shoal("explain", tmp_path).out
    assert "unknown" in out and "55%" in out and "(npu_events)" in out and "\x1b" not in out


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("void dpsk::ep::internode::dispatch<false, 8>(int4*)", "talking"),
        ("void deep_ep::intranode::combine<8>(int*)", "talking"),
        ("void vllm::cross_device_reduce_1stage<half, 2>()", "talking"),
        ("nvshmemi_barrier_on_stream_kernel", "talking"),
        ("moe_all_to_all_kernel", "talking"),
        ("void flash::combine_attn_seqk_parallel<64>()", "computing"),
        ("void optimizer::step::reduce_kernel<512>()", "computing"),
    ],
)
def test_communication_kernels_are_recognised(tmp_path: Path, name: str, kind: str) -> None:
    found = read(written(tmp_path / "t.json", [x("cpu_op", "aten::mm", 0, 5), on_device("kernel", name, 0, 9)], rank=0))
    assert found.spent[kind] == pytest.approx(9e-6)
    assert any("no communication was recognised" in note for note in found.notes) == (kind == "computing")


def test_a_trace_without_its_kernels_says_so(tmp_path: Path) -> None:
    (note,) = read(written(tmp_path / "t.json", host_ahead()[3:])).notes
    assert "launched but not recorded" in note


WHOLE = json.dumps({"traceEvents": GPU})


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b'{"traceEvents": [' + b"[" * 100_000, "nested too deeply"),
        (b"[" * 100_000, "nested too deeply"),
        (b'{"traceEvents": [{"ph": "X", "ts": ' + b"9" * 5000 + b"}]}", "not valid JSON"),
        (WHOLE.replace('"aten::relu"', "oops").encode(), "not valid JSON"),
        (gzip.compress(WHOLE.encode(), mtime=0)[:10] + b"\xff" * 50, "cannot be read"),
        (b'{"precious": 1}', "not a Chrome trace"),
    ],
    ids=["deep event", "deep list", "long number", "broken in the middle", "broken gzip", "other JSON"],
)
def test_a_damaged_trace_gives_one_line(
    tmp_path: Path, shoal: Callable[..., Ran], content: bytes, problem: str
) -> None:
    (tmp_path / "t.json").write_bytes(content)
    ran = shoal("explain", tmp_path / "t.json")
    assert ran.status == 2 and problem in ran.err and "t.json" in ran.err and ran.err.count("\n") == 1


def test_malformed_events_and_a_byte_order_mark_change_nothing(tmp_path: Path) -> None:
    odd = [{"ts": float("nan")}, {"dur": "long"}, {"dur": -5}, {"ts": 10**400}, {"dur": 0, "pid": [], "args": 3}]
    found = [x("kernel", "odd", 0, 50) | each for each in odd] + GPU
    (tmp_path / "t.json").write_text(json.dumps(found, indent=1), encoding="utf-8-sig")
    clean = written(tmp_path / "clean.json", GPU)
    assert find(tmp_path) == [clean, tmp_path / "t.json"]
    assert read(tmp_path / "t.json").spent == read(clean).spent
    assert points([tmp_path / "t.json"]) == points([clean])
