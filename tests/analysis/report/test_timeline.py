from __future__ import annotations

import json
from pathlib import Path

import pytest

from shoal.analysis.report import write_timeline
from shoal.processes.logs import EventLog, write_spans
from shoal.runtime.worker import RunFolder
from shoal.utils.trace import Event, Span


def _leave(folder: RunFolder, peer: str, *, dropped: int = 0) -> None:
    log = EventLog(folder.events(peer), session="s")
    for event in (Event(peer, "step", 0.5, {"step": 1}), Event(peer, "take", 0.6, {"source": "b"})):
        log(event)
    log.close()
    with folder.spans(peer).open("w") as file:
        write_spans(
            file, [Span(peer, "compute", "forward", 0.0, 0.25, {"step": 1, "loss": float("nan")})], dropped=dropped
        )


def test_timeline_merges_what_peers_left(tmp_path: Path) -> None:
    """Cases I3, I4: valid JSON, also where one peer left a torn line and another nothing at all."""
    folder = RunFolder(tmp_path).make()
    _leave(folder, "a", dropped=7)
    _leave(folder, "b")
    with folder.spans("b").open("a") as file:
        file.write('{"lane":"compute","na')
    write_timeline(folder, ["c", "b", "a"])
    out = json.loads(folder.timeline.read_text(), parse_constant=_refuse)
    events = out["traceEvents"]
    assert {e["args"]["name"] for e in events if e["name"] == "process_name"} == {"a", "b"}
    assert [(e["name"], e["ts"], e["dur"]) for e in events if e["ph"] == "X"] == [("forward", 0.0, 250_000.0)] * 2
    assert [e["name"] for e in events if e["ph"] == "i"] == ["step", "step"]
    assert out["otherData"] == {
        "dropped spans": {"a": 7},
        "clocks": {"a": {"aligned": True, "offset_s": 0, "drift": 0, "error_s": 0}, "b": {"aligned": False}},
    }
    labels = [e["args"]["labels"] for e in events if e["name"] == "process_labels"]
    assert labels == ["reference clock", "clock not aligned"]
    assert {p.name for p in tmp_path.iterdir()} == {".gitignore", "checkpoints", "events", "spans", "timeline.json"}


def test_timeline_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.analysis.report.timeline.SPAN_LIMIT", 4)
    folder = RunFolder(tmp_path).make()
    for peer in ("a", "b"):
        with folder.spans(peer).open("w") as file:
            write_spans(file, [Span(peer, "compute", "forward", float(n), n + 0.5) for n in range(3)])
    out = json.loads(write_timeline(folder, ["a", "b"]).read_text())
    assert sum(event["ph"] == "X" for event in out["traceEvents"]) == 4
    assert out["otherData"]["dropped spans"] == {"a": 1, "b": 1}


@pytest.mark.parametrize("simulated", [False, True])
def test_a_late_and_drifting_clock_is_corrected(tmp_path: Path, simulated: bool) -> None:
    """Every ten seconds the workers send each other a message, which takes a millisecond."""
    folder = RunFolder(tmp_path).make()
    for peer, other, offset, rate in (("a", "b", 0.0, 1.0), ("b", "a", 0.7, 1.0001)):
        log, spans = EventLog(folder.events(peer), session="s"), []
        for step in range(20):
            start, stop = (offset + rate * at for at in (10.0 * step, 10.0 * step + 0.001))
            spans += [Span(peer, "send", "mix", start, stop, {"to": other, "step": step})]
            spans += [Span(peer, "wait", "mix", start, stop, {"from": other, "step": step})]
            log(Event(peer, "step", stop, {"step": step}))
        log.close()
        with folder.spans(peer).open("w") as file:
            write_spans(file, spans)
    out = json.loads(write_timeline(folder, ["a", "b"], simulated=simulated).read_text())
    a, b = ([e["ts"] / 1e6 for e in out["traceEvents"] if e["pid"] == pid and "ts" in e] for pid in (1, 2))
    if simulated:
        assert b[0] == pytest.approx(0.7) and "otherData" not in out
        return
    assert len(b) == 60 and b == pytest.approx(a, abs=1e-4)
    found = out["otherData"]["clocks"]["b"]
    assert (found["offset_s"], found["drift"]) == pytest.approx((-0.7, -1e-4), rel=0.01)


def _refuse(constant: str) -> None:
    raise AssertionError(f"{constant} is not JSON")
