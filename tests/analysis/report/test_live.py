"""A run that is watched: what changes is told, and to its own page alone."""

from __future__ import annotations

import json
import re
import socket
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from shoal.analysis.report import Metrics
from shoal.analysis.report.live.following import Follower
from shoal.analysis.report.live.server import Server, allowed
from shoal.analysis.report.live.shown import Shown
from shoal.analysis.report.live.watching import await_run, has_training_command
from shoal.analysis.report.page.content import gather
from shoal.analysis.report.page.document import charts, parts
from shoal.errors import UserError
from shoal.preparation.prepare import prepare
from shoal.runtime.worker import Report, RunFolder

JOB = """
name = "tiny"
[model]
args = { width = 8, layers = 1, heads = 1 }
[data]
source = "files"
files = ["text.txt"]
sequence = 16
[run]
steps = 60
threads = 1
eval_every = 0
checkpoint_every = 0
"""


@pytest.fixture
def folder(tmp_path: Path) -> RunFolder:
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (tmp_path / "job.toml").write_text(JOB)
    return prepare(tmp_path / "job.toml", workers=2, runs=tmp_path / "runs").folder


def grow(folder: RunFolder, steps: range) -> None:
    """Every step takes both workers a second, 0.4 s of it computing; then each sends the other 1 kB."""
    for peer, other in (("worker-0", "worker-1"), ("worker-1", "worker-0")):
        with folder.events(peer).open("a") as events, folder.spans(peer).open("a") as spans:
            for n in steps:
                told = {"step": n, "part": [0]}
                for span in (
                    {"lane": "compute", "name": "forward-backward", "start": n, "stop": n + 0.4},
                    {"lane": "send", "name": "mix", "start": n + 0.4, "stop": n + 0.9}
                    | {"args": {"to": other, "bytes": 1000, **told}},
                    {"lane": "wait", "name": "mix", "start": n + 0.4, "stop": n + 1.0, "args": {"from": other, **told}},
                ):
                    spans.write(json.dumps(span) + "\n")
                step = {"at": n + 1.0, "kind": "step", "step": n, "loss": float.hex(4.0 - n / 32), "weight": 1.0}
                events.write(json.dumps(step) + "\n")


def ended(folder: RunFolder, steps: int) -> None:
    folder.summary.write_text(json.dumps({"world": "processes", "status": "done", "step": steps}))


@pytest.fixture
def going(folder: RunFolder) -> Iterator[RunFolder]:
    """A run that goes on."""
    with folder.claimed():
        yield folder


@pytest.mark.system
def test_a_run_is_followed_and_told_in_the_end_as_a_report_tells_it(folder: RunFolder) -> None:
    with folder.claimed():
        follower = Follower(folder)
        assert follower.told.going and follower.look() == "nothing"
        grow(folder, range(30))
        assert follower.look() == "steps"
        assert [follower.told.steps.loss(n) for n in (0, 29)] == [4.0, 4.0 - 29 / 32]
        assert isinstance(follower.told.why, str)  # not looked at yet
        assert follower.look(closely=True) == "all"
        assert follower.told.step_s == pytest.approx(1.0) and follower.told.figures.workers[
            "worker-0"
        ].computing_s == pytest.approx(0.4)
        assert follower.look(closely=True) == "nothing"
        grow(folder, range(30, 40))
        assert follower.look() == "steps" and follower.look(closely=True) == "all"
    ended(folder, 40)
    assert follower.look() == "all"
    told, report = follower.told, gather(folder)
    assert told.measured.status == "done"
    assert charts(told) == charts(report) and parts(told) == parts(report)


@pytest.mark.system
def test_of_a_long_run_the_newest_spans_are_read_until_it_ends(
    going: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.analysis.report.live.following.MOST_SPANS", 240)  # 40 steps
    grow(going, range(200))
    follower = Follower(going)
    told = follower.told
    assert told.recent and len(told.steps.ended) == 200 and len(told.steps.timed) == 197
    flow, _ = told.flows
    assert 30_000 < flow.nbytes < 90_000 and told.step_s == pytest.approx(1.0)
    assert told.figures.workers["worker-0"].computing_s == pytest.approx(0.4)
    assert "newest steps" in parts(told)["links"] and "lack" not in parts(told)["notes"]
    grow(going, range(200, 400))
    follower.look(closely=True)
    told = follower.told
    assert len(told.steps.ended) == 400 and told.flows[0].nbytes < 90_000 and told.step_s == pytest.approx(1.0)


def test_a_resumed_run_is_begun_anew(going: RunFolder) -> None:
    going.events("worker-0").write_text('{"at":0,"kind":"session","session":"a"}\n')
    grow(going, range(10))
    follower = Follower(going)
    with going.events("worker-0").open("a") as events:
        events.write('{"at":0,"kind":"session","session":"b"}\n{"at":1.5,"kind":"step","step":8}\n')
    assert follower.look() == "all" and follower.told.steps.ended == {8: 1.5}


def test_reports_tell_of_a_run_in_virtual_time_whose_workers_have_left_no_logs(going: RunFolder) -> None:
    follower = Follower(going)
    figures = {"loss": 2.5, "tokens_per_s": 1.0, "seconds": 4.0, "sent_bytes": 77, "received_bytes": 77}
    with Metrics(going) as metrics:
        metrics(Report(kind="step", fields={"step": 10, **figures}))
        assert follower.look() == "steps"
    told = follower.told
    assert told.reported.training == {10: 2.5} and (told.done, told.session.sent_bytes) == (10, 77)
    assert told.history.seconds == {10: 4.0}


def test_a_run_that_is_not_there_is_waited_for(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.analysis.report.live.watching.POLL_S", 0.0)
    missing, said = UserError("no such folder"), list[str]()

    def find(answers: Iterator[RunFolder | UserError]) -> RunFolder:
        answer = next(answers)
        if isinstance(answer, UserError):
            raise answer
        return answer

    grow(folder, range(1))
    answers = iter([missing, missing, folder])
    assert await_run(lambda: find(answers), tell=said.append).folder == folder
    assert len(said) == 1 and "no such run yet" in said[0]
    monkeypatch.setattr("shoal.analysis.report.live.watching.BEGIN_S", 0.0)
    with pytest.raises(UserError, match="no such folder"):
        await_run(lambda: find(iter([missing])), tell=said.append)
    answers = iter([missing] * 5 + [folder])
    assert await_run(lambda: find(answers), tell=said.append, is_coming=lambda: True).folder == folder
    assert sum("still running here" in text for text in said) == 1
    monkeypatch.setattr("shoal.analysis.report.live.watching.PREPARING_S", 0.0)
    with pytest.raises(UserError, match="no such folder"):
        await_run(lambda: find(iter([missing])), tell=said.append, is_coming=lambda: True)


def test_a_command_that_prepares_a_run_is_noticed(tmp_path: Path) -> None:
    (project := tmp_path / "project").mkdir()
    command = [sys.executable, "-S", "-c", "print(flush=True); input()", "shoal", "pretrain", "corpus"]
    with subprocess.Popen(command, cwd=project, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        found = [has_training_command(each / "runs" / "corpus") for each in (project, tmp_path)]
        process.communicate(b"\n", timeout=60)
    assert found == [True, False]
    assert not has_training_command(project / "runs" / "corpus")


# ------------------------------------------------------------------------------------------------- what is told anew


CHART = {
    "unit": "s",
    "steps": [0, 1],
    "seconds": [1.0, 2.0],
    "curves": [{"name": "a", "values": [5.0, 6.0]}],
}
FIRST = Shown(
    version="v-0", title="t", parts={"head": "<p>1</p>", "rest": "<p>x</p>"}, charts={"loss": CHART, "step": None}
)


def test_only_what_has_changed_is_told() -> None:
    grown = CHART | {
        "steps": [0, 1, 2],
        "seconds": [1.0, 2.0, 3.0],
        "curves": [{"name": "a", "values": [5.0, 6.5, 7.0]}],
    }
    new = replace(FIRST, version="v-1", parts={**FIRST.parts, "head": "<p>2</p>"}, charts={"loss": grown, "step": None})
    news = new.since(FIRST)
    assert news["parts"] == {"head": "<p>2</p>"} and news["order"] == ["head", "rest"]
    assert news["charts"] == {
        "loss": {
            "unit": "s",
            "from": 1,
            "steps": [1, 2],
            "seconds": [2.0, 3.0],
            "curves": [{"name": "a", "values": [6.5, 7.0]}],
        }
    }
    whole = new.since(None)
    assert whole["parts"] == new.parts and whole["charts"] == {"loss": {**grown, "from": 0}, "step": {"from": 0}}


@pytest.fixture
def server() -> Iterator[Server]:
    with Server(FIRST) as server:
        yield server


def get(address: str, **headers: str) -> tuple[int, str, Mapping[str, str]]:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    try:
        with urllib.request.urlopen(urllib.request.Request(address, headers=named), timeout=20) as answer:
            return answer.status, answer.read().decode(), answer.headers
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode(), error.headers


def test_the_page_is_served_to_this_machine_and_asks_for_what_is_newer(server: Server) -> None:
    status, page, headers = get(server.address)
    assert status == 200 and "<p>1</p>" in page and headers["X-Frame-Options"] == "DENY"
    policy = re.search('http-equiv="Content-Security-Policy" content="([^"]*)"', page)
    assert policy and policy[1].startswith("default-src 'none';") and policy[1].endswith("; connect-src 'self'")
    assert get(f"{server.address}elsewhere")[:2] == (404, "")
    with socket.create_connection(("127.0.0.1", int(server.address.split(":")[2][:-1]))) as there:
        assert there.getpeername()[0] == "127.0.0.1"


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "evil.example"},  # a name that was made to lead here
        {"Host": "evil.example:80"},
        {"Host": "127.0.0.1.evil.example"},
        {"Host": ""},
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
        {"Origin": "http://127.0.0.1:1"},  # another server of this machine
        {"Sec_Fetch_Site": "cross-site"},
        {"Sec_Fetch_Site": "same-site"},
    ],
)
def test_others_get_nothing(server: Server, headers: dict[str, str]) -> None:
    for path in ("", "changes"):
        assert get(server.address + path, **headers)[:2] == (403, "")


def test_a_tunnel_may_have_another_port() -> None:
    assert allowed({"Host": "localhost:9000", "Origin": "http://localhost:9000", "Sec-Fetch-Site": "same-origin"})
    assert allowed({"Host": "[::1]:9000"}) and allowed({"Host": "127.0.0.1"})


def told(answer: Any) -> dict[str, Any]:
    """The next event of a stream."""
    for line in answer:
        if line.startswith(b"data: "):
            return json.loads(line[6:])
    raise AssertionError("the stream has ended")


def test_news_are_told_as_they_come_and_none_twice(server: Server) -> None:
    second = replace(FIRST, version="v-1", parts={**FIRST.parts, "rest": "<p>&lt;b&gt;</p>"})
    with urllib.request.urlopen(f"{server.address}changes?since=v-0", timeout=20) as answer:
        assert answer.headers["Content-Type"] == "text/event-stream"
        server.show(second)
        assert told(answer) == second.since(FIRST)
    with urllib.request.urlopen(f"{server.address}changes?since=lost", timeout=20) as answer:
        assert told(answer) == second.since(None)
    again = urllib.request.Request(f"{server.address}changes?since=v-0", headers={"Last-Event-ID": "v-1"})
    with urllib.request.urlopen(again, timeout=20) as answer:
        third = replace(second, version="v-2", title="new")
        server.show(third)
        assert told(answer) == third.since(second)


def test_a_port_that_is_taken_is_said(server: Server) -> None:
    with pytest.raises(UserError, match="--port"):
        Server(FIRST, port=int(server.address.split(":")[2][:-1]))


def test_nothing_is_left_of_a_server() -> None:
    before = threading.active_count()
    with Server(FIRST) as server, urllib.request.urlopen(f"{server.address}changes?since=v-0", timeout=20) as answer:
        pass
    assert answer.closed and threading.active_count() <= before + 1
    with pytest.raises(urllib.error.URLError):
        urllib.request.urlopen(server.address, timeout=5)
