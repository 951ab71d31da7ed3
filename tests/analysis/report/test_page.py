"""The page of a run: its figures, and what it does with texts that look like HTML."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest

from browser import chromium
from shoal.analysis.explain.explanation import explain
from shoal.analysis.report.explaining import explanation_lines
from shoal.analysis.report.live.server import Server
from shoal.analysis.report.live.shown import Shown
from shoal.analysis.report.page.charts import kept
from shoal.analysis.report.page.content import gather
from shoal.analysis.report.page.document import charts, document, parts, write_page
from shoal.analysis.report.page.element import html, tag
from shoal.analysis.report.summary import Summary
from shoal.club.hosting import begin
from shoal.data.accounting import Accounting, Place
from shoal.errors import UserError
from shoal.launcher.internal.recording import Recorder, Session
from shoal.preparation.prepare import prepare
from shoal.roster.credentials import NetworkFolder
from shoal.roster.time_breakdown import Spent
from shoal.runtime.worker import RunFolder

JOB = """
name = "tiny"
[model]
args = { width = 8, layers = 1, heads = 1 }
[data]
source = "files"
files = ["text.txt"]
sequence = 16
[batch]
size = 6
[run]
steps = 30
threads = 1
eval_every = 0
checkpoint_every = 0
"""
CLUSTER = """
name = "</script><b>homes</b>"
[defaults.between_islands]
latency = "5 ms"
bandwidth = "8 Mbps"
[defaults.within_island]
latency = "0.5 ms"
bandwidth = "1 Gbps"
[[island]]
name = "north"
[[island]]
name = "south"
[[device]]
name = "a"
island = "north"
speed = "1 GFLOP/s"
memory = "1 GiB"
[[device]]
name = "b"
island = "south"
speed = "1 GFLOP/s"
memory = "1 GiB"
"""
EVIL = "</script><script>alert(1)</script><img src=x onerror=alert(2)>&amp;"
Lines = Sequence[Mapping[str, Any]]


class Read(HTMLParser):
    """A page as a browser takes it: its elements, its texts by element, and every address in it."""

    def __init__(self, page: str) -> None:
        super().__init__(convert_charrefs=True)
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.texts: list[tuple[str, str]] = []
        self.feed(page)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))

    def handle_data(self, data: str) -> None:
        self.texts.append((self.tags[-1][0] if self.tags else "", data))

    @property
    def text(self) -> str:
        return "\n".join(text for where, text in self.texts if where not in ("script", "style"))

    @property
    def charts(self) -> dict[str, Any]:
        return next(json.loads(text) for where, text in self.texts if where == "script" and text.startswith('{"loss"'))


@pytest.fixture
def folder(tmp_path: Path) -> RunFolder:
    """A run of two workers on two islands that has logged nothing."""
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (tmp_path / "job.toml").write_text(JOB)
    (tmp_path / "cluster.toml").write_text(CLUSTER)
    return prepare(
        tmp_path / "job.toml", cluster_file=tmp_path / "cluster.toml", runs=tmp_path / "runs", world="virtual"
    ).folder


def write(path: Path, lines: Lines, torn: str = "") -> None:
    path.write_text("".join(json.dumps(line) + "\n" for line in lines) + torn)


def logged(folder: RunFolder, steps: int, *more: Mapping[str, Any], peers: Sequence[str] = ("a", "b")) -> None:
    """Every step takes a second: 0.2 s of computing, and 0.8 s in which 400 kB go from each worker to the other."""
    for peer, other, loss in ((peers[0], peers[1], 3.0), (peers[1], peers[0], 5.0)):
        done = [
            {"at": n + 1.0, "kind": "step", "step": n, "loss": float.hex((loss - n / steps) * 4), "weight": 4.0}
            for n in range(steps)
        ]
        write(folder.events(peer), [{"at": 0.0, "kind": "start", "step": 0}, *done, *more])
        spans = []
        for n in range(steps):
            message = {"step": n, "part": [0]}
            spans += [
                {"lane": "compute", "name": "forward-backward", "start": n, "stop": n + 0.2},
                {"lane": "send", "name": "mix", "start": n + 0.2, "stop": n + 1.0}
                | {"args": {"to": other, "bytes": 400_000, **message}},
                {"lane": "wait", "name": "mix", "start": n + 0.2, "stop": n + 1.0, "args": {"from": other, **message}},
            ]
        write(folder.spans(peer), spans)


def page_of(folder: RunFolder) -> Read:
    return Read(document(gather(folder)))


def test_the_page_has_the_figures_of_the_logs(folder: RunFolder) -> None:
    logged(folder, 30)
    summary = {"world": "virtual", "status": "done", "held_out_loss": 3.25, "step": 30}
    folder.summary.write_text(json.dumps(summary))
    page = page_of(folder)
    training, held_out = page.charts["loss"]["curves"]
    assert training["values"] == pytest.approx([4.0 - n / 30 for n in range(30)])
    assert held_out["values"] == [None] * 29 + [3.25]
    assert page.charts["loss"]["seconds"] == [n + 1.0 for n in range(30)]
    median, slowest = page.charts["step"]["curves"][:2]
    assert page.charts["step"]["steps"] == list(range(4, 31))
    assert median["values"] == slowest["values"] == pytest.approx([1.0] * 27)
    told = gather(folder)
    # 12 MB each way in 30 s over 1 MB/s
    assert [(flow.source, flow.target, flow.nbytes) for flow in told.flows] == [
        ("a", "b", 12_000_000),
        ("b", "a", 12_000_000),
    ]
    assert [flow.use for flow in told.flows] == pytest.approx([0.4, 0.4])
    assert not isinstance(told.why, str) and told.why.path == explain(folder, advice=False).path
    spent = {kind: sum(c.seconds for c in told.why.causes if c.kind == kind) for kind in ("computing", "transfer")}
    assert spent == pytest.approx({"computing": 0.2, "transfer": 0.8})
    for figure in ("30 of 30", "24 MB", "12 MB", "40 %", "3.0333", "3.2500", "0.8 s", "simulated", "north", "south"):
        assert figure in page.text, figure


def test_texts_of_others_stay_text(folder: RunFolder) -> None:
    logged(folder, 30, {"at": 9.5, "kind": EVIL, "source": EVIL, EVIL: [EVIL]})
    failure = {"peer": EVIL, "text": EVIL}
    folder.summary.write_text(json.dumps({"status": EVIL, "sample": EVIL, "failures": [failure], "world": EVIL}))
    page = page_of(folder)
    assert page.text.count(EVIL) >= 8
    assert "</script><b>homes</b>" in page.text
    names = [name for name, _ in page.tags]
    assert names.count("script") == 2 and "img" not in names
    assert not [key for _, attributes in page.tags for key in attributes if key.startswith("on")]


def test_no_text_ends_the_data_of_the_program() -> None:
    from shoal.analysis.report.page.element import data

    read = Read(html(tag("body", data("charts", {"loss": EVIL}))))
    assert read.charts == {"loss": EVIL} and len(read.tags) == 2


def test_the_page_loads_nothing(folder: RunFolder) -> None:
    logged(folder, 30)
    page = page_of(folder)
    assert not [
        pair for name, found in page.tags for pair in found.items() if pair[0] in ("src", "href", "srcset", "action")
    ]
    assert not {"link", "iframe", "object", "embed", "base"} & {name for name, _ in page.tags}
    styles = "".join(text for where, text in page.texts if where == "style")
    assert "url(" not in styles and "@import" not in styles
    policy = next(found["content"] for _, found in page.tags if "http-equiv" in found)
    assert policy is not None and policy.startswith("default-src 'none';") and "http" not in policy


def test_an_empty_run_has_a_page(folder: RunFolder) -> None:
    page = page_of(folder)
    assert "0 of 30" in page.text and "not started" in page.text
    assert "This run has logged no losses." in page.text and page.charts == dict.fromkeys(("loss", "accuracy", "step"))


def test_one_worker_alone_has_a_page(folder: RunFolder) -> None:
    job = folder.root.parents[2] / "job.toml"
    alone = prepare(job, workers=1, runs=job.parent / "alone").folder
    (peer,) = gather(alone).measured.peers
    write(
        alone.events(peer),
        [{"at": n + 1.0, "kind": "step", "step": n, "loss": "0x1p+3", "weight": 4} for n in range(30)],
    )
    spans = [{"lane": "compute", "name": "forward-backward", "start": n, "stop": n + 1} for n in range(30)]
    write(alone.spans(peer), spans)
    page = page_of(alone)
    assert f"{peer} computing\n1 s" in page.text and "2.0000" in page.text


def test_a_killed_run_is_shown_as_far_as_it_went(folder: RunFolder) -> None:
    logged(folder, 12)
    lines = folder.spans("b").read_text().splitlines(keepends=True)
    folder.spans("b").write_text("".join(lines[:20]) + lines[20][:30])
    folder.events("b").write_text(folder.events("b").read_text()[:-40])
    page = page_of(folder)
    assert "12 of 30" in page.text and "killed after 12 steps; it has no checkpoint" in page.text
    assert "b logged nothing after step 10" in page.text
    assert len(page.charts["loss"]["steps"]) == 12


def test_who_came_left_and_was_lost_is_told(folder: RunFolder) -> None:
    """A member that is not in the cluster file is on the map too."""
    came = {"at": 5.5, "kind": "members", "step": 5, "peers": ["a", "b", "node-c"], "came": ["node-c"], "left": []}
    logged(folder, 30, came, {"at": 9.0, "kind": "peer-lost", "peer": "node-c", "step": 8, "why": "silent"})
    with folder.spans("a").open("a") as file:
        file.write('{"lane":"send","name":"x","start":6.1,"stop":6.2,"args":{"to":"node-c","bytes":5000,"step":6}}\n')
    page = page_of(folder)
    assert "node-c joined" in page.text and "8\na, b\nnode-c was lost: silent" in page.text
    assert "elsewhere" in page.text and "5 kB" in page.text


@pytest.mark.system
def test_an_open_run_shows_our_own_workers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """At who began it, and at who joined: there the plan has the others' names, and the logs are ours."""
    for name in ("CONFIG", "CACHE", "STATE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name.lower()))
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (tmp_path / "job.toml").write_text(JOB)
    host, guest = (
        begin(tmp_path / "job.toml", label=label, workers=2, runs=tmp_path / label) for label in ("node-a", "node-b")
    )
    guest.folder.plan.write_text(host.folder.plan.read_text())
    for made in (host, guest):
        came = {"at": 5.5, "kind": "members", "step": 5, "came": ["node-c"], "left": [], "again": 3}
        logged(made.folder, 30, came, peers=made.workers)
        page = page_of(made.folder)
        assert "30 of 30" in page.text and "node-c joined; 3 samples drawn again" in page.text
        assert all(f"{worker}\n1 s" in page.text for worker in made.workers)
        assert "node-c\n" not in page.text.partition("Workers")[2].partition("What happened")[0]
        heard = Spent(steps=20, step_s=1.5, computing_s=1.25, waiting_s={made.workers[0]: 0.125}, sent_bytes={})
        NetworkFolder(made.folder.root).note_spent(made.workers[0], {"node-c": heard, made.workers[1]: heard})
        workers = page_of(made.folder).text.partition("Workers")[2]
        assert (
            all(f"{worker}\n1 s" in workers for worker in made.workers) and "node-c\n1.5 s\n1.25 s\n0.125 s" in workers
        )
        found = explain(made.folder)
        assert {worker.peer: worker.computing_s for worker in found.workers} == pytest.approx(
            {"node-c": 1.25, **dict.fromkeys(made.workers, 0.2)}
        )
        assert found.step_s == pytest.approx(1.0) and len(found.steps) == 29 and not found.path
        lines = "\n".join(explanation_lines(found))
        assert re.search(rf"^node-c +1.25 s +0.125 s for {made.workers[0]}$", lines, re.MULTILINE)
        with pytest.raises(UserError, match="cannot be replayed"):
            explain(made.folder, what_if=["codec int8"])


@pytest.mark.system
def test_the_file_names_no_machine_user_address_or_absolute_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "annas-laptop")
    monkeypatch.setattr("platform.node", lambda: "annas-laptop")
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (tmp_path / "job.toml").write_text(JOB)
    made = begin(tmp_path / "job.toml", label=None, workers=2, runs=tmp_path / "runs")
    lost = {"at": 5.0, "kind": "peer-lost", "peer": "bobs-desktop-aaaaaaaa", "why": "no answer from 192.0.2.7:4000"}
    left = {"at": 5.5, "kind": "members", "step": 5, "left": [lost["peer"]]}
    logged(made.folder, 30, lost, left, peers=made.workers)
    failure = {"peer": made.workers[0], "text": "annas-laptop cannot read /home/anna/my clients/x.txt"}
    made.folder.summary.write_text(json.dumps({"failures": [failure], "sample": "see /usr/bin/env"}))
    private = ("annas-laptop", "bobs-desktop", "192.0.2.7", "/home/anna", "my clients", str(tmp_path))
    assert all(text in document(gather(made.folder)) for text in private)
    page = write_page(made.folder).read_text()
    assert [text for text in private if text in page] == []
    for shown in ("member-aaaaaaaa was lost", "cannot read x.txt", "./runs/tiny-open/1", "see /usr/bin/env"):
        assert shown in page
    NetworkFolder(made.folder.root).note_name("annas-laptop")
    assert made.workers[0] in write_page(made.folder).read_text()


def test_the_page_has_the_terminals_figures_from_before_training_on(folder: RunFolder) -> None:
    """The event logs begin at step 20, as after resuming; the terminal's loss is a mean of ten steps."""
    logged(folder, 30)
    for peer in ("a", "b"):
        lines = folder.events(peer).read_text().splitlines(keepends=True)
        folder.events(peer).write_text("".join(lines[21:]))
    steps = [{"step": 10 * n, "loss": 4.2 - n / 3, "accuracy": n / 4, "sent_bytes": 5} for n in (1, 2, 3)]
    evals = [{"step": 0, "loss": 4.5, "accuracy": 0.125}, {"step": 30, "loss": 3.25, "accuracy": 0.625}]
    write(folder.metrics, [*({"kind": "step"} | s for s in steps), *({"kind": "eval"} | e for e in evals)])
    folder.summary.write_text(json.dumps({"status": "done", "step": 30, "seconds": 33.3, "sent_bytes": 25e6}))
    page = page_of(folder)
    loss, accuracy = page.charts["loss"], page.charts["accuracy"]
    assert loss["steps"] == [0, 10, 20, 30]
    assert loss["curves"][0]["values"] == pytest.approx([None, 4.2 - 1 / 3, 4.2 - 2 / 3, 3.2])
    assert loss["curves"][1]["values"] == [4.5, None, None, 3.25]
    assert [curve["values"] for curve in accuracy["curves"]] == [[None, 25, 50, 75], [12.5, None, None, 62.5]]
    for tile in (
        "training loss\n3.2000\nsteps 21 to 30",
        "held-out loss\n3.2500\n4.5000 before training",
        "held-out accuracy\n62.5%\n12.5% before training",
        "time\n33.3 s",
        "sent\n25 MB",
        "2 replicas of the whole model",
        "a\nthe whole model\n3",
    ):
        assert tile in page.text, tile
    assert not [attributes for _, attributes in page.tags if attributes.get("class") == "map"]


def test_the_page_accounts_for_the_records(folder: RunFolder) -> None:
    logged(folder, 30)
    accounting = Accounting()
    accounting.keep(Place("chats.jsonl", 1), count=90)
    accounting.drop(Place(EVIL, 7), "no answer", count=10)
    folder.summary.write_text(json.dumps({"status": "done", "step": 30, "data": accounting.to_json()}))
    page = page_of(folder)
    assert f"Data\nkept\n90 records\ndropped\n10 records: no answer (first: {EVIL}, record 7)" in page.text
    folder.summary.write_text(json.dumps({"status": "done", "step": 30, "data": {"kept": 3}}))
    assert "Data\n" not in page_of(folder).text


def test_every_step_figure_leaves_out_a_step_that_saved(folder: RunFolder) -> None:
    logged(folder, 30, {"at": 15.0, "kind": "saving", "step": 14})
    for peer in ("a", "b"):
        for path, keys in ((folder.events(peer), ("at",)), (folder.spans(peer), ("start", "stop"))):
            lines = [json.loads(line) for line in path.read_text().splitlines()]
            write(path, [line | {key: line[key] + 9 * (line[key] > 15.1) for key in keys} for line in lines])
    told, found = gather(folder), explain(folder, advice=False)
    assert 14 in found.steps and 15 not in found.steps and 16 in found.steps
    steps = [told.step_s, told.step_of("a"), found.step_s, sum(cause.seconds for cause in found.causes)]
    assert steps == pytest.approx([1.0] * 4)
    assert [told.figures.computing_s, found.workers[0].computing_s] == pytest.approx([0.2, 0.2])


def test_membership_changes_are_listed_once_and_marked(folder: RunFolder) -> None:
    def members(step: int, peers: str, **more: Any) -> dict[str, Any]:
        return {"at": step + 0.5, "kind": "members", "step": step, "peers": [*peers], **more}

    lost = {"at": 9.0, "kind": "peer-lost", "peer": "c", "step": 9, "why": "silent"}
    changes = [members(5, "abc", came=["c"]), lost, members(9, "ab", left=["c"], again=2)]
    logged(folder, 30, *changes, members(12, "abc", came=["c"], again=2), members(20, "ab", left=["c"], again=2))
    page = page_of(folder)
    assert page.charts["loss"]["marks"] == page.charts["step"]["marks"] == [5, 9, 12, 20]
    rows = "5|5.5 s|3|c joined|9|9.5 s|2|c was lost (silent); 2 samples drawn again"
    rows += "|12|12.5 s|3|c joined|20|20.5 s|2|c left"
    assert f"change|{rows}|Step time" in page.text.replace("\n", "|")


def test_a_large_group_is_counted_and_its_latest_changes_are_listed(folder: RunFolder) -> None:
    group = [f"friend-{n:02}" for n in range(64)]
    shares = {"at": 0.5, "kind": "synchronisation", "step": 0, "shares": dict.fromkeys(group, 2)}
    changes = [
        {"at": step + 0.5, "kind": "members", "step": step, "peers": group, "came": group[: 64 if step > 119 else 1]}
        for step in range(1, 121)
    ]
    logged(folder, 121, shares, *changes)
    lines = page_of(folder).text.splitlines()
    assert "friend-00, friend-01, friend-02 and 61 others joined" in lines
    assert "Dotted lines in the charts mark these, the latest of 120 changes." in lines
    assert max(line.count("friend-") for line in lines) == 3


def test_memory_above_the_plan_is_named_on_the_page_and_in_the_summary(folder: RunFolder) -> None:
    plan = json.loads(folder.plan.read_text())
    plan["prediction"], plan["costs"]["memory_bytes"] = None, 4e9
    folder.plan.write_text(json.dumps(plan))
    logged(folder, 30)
    for peer, peak in (("a", 4.1e9), ("b", 5e9)):
        with folder.events(peer).open("a") as log:
            log.write(json.dumps({"at": 30.0, "kind": "memory", "host": 9e9, "before": 0, "device": peak}) + "\n")
    session = Session(emit=lambda event: None, world="virtual", command="shoal simulate")
    Recorder(gather(folder).prepared, session).finish({}, [], 0)
    summary, page = Summary.read(folder), page_of(folder)
    assert summary is not None
    for text in ("\n".join(summary.lines()), page.text):
        assert "b used 5 GB, more than the planned 4 GB" in text and "a used" not in text
    assert page.text.count("above the plan") == 1


def test_events_are_sentences_with_rounded_numbers(folder: RunFolder) -> None:
    routine = {"at": 3.0, "kind": "interlude", "activity": "saving", "seconds": 0.0003433220003898896}
    codecs = {"at": 4.0, "kind": "codecs", "step": 3, "codecs": {"a>b": "top-k/0.8615384615384616/int8"}}
    unknown = {"at": 5.0, "kind": "allocation", "seconds": 0.0003433220003898896, "error": 0.123456789}
    logged(folder, 30, routine, codecs, unknown)
    events = page_of(folder).text.partition("Other events")[2].partition("Settings")[0]
    assert "The codecs between stages changed: a>b top-k/0.862/int8" in events
    assert "allocation: seconds 343 us, error 0.123" in events
    assert "interlude" not in events


def slowed(folder: RunFolder, step: int, extra_s: float) -> None:
    """Prolong the messages of one of the `logged` steps."""
    for peer in ("a", "b"):
        for path, keys in ((folder.events(peer), ("at",)), (folder.spans(peer), ("start", "stop"))):
            lines = [json.loads(line) for line in path.read_text().splitlines()]
            write(
                path, [line | {key: line[key] + extra_s * (line[key] > step + 0.5) for key in keys} for line in lines]
            )


@pytest.mark.system
def test_the_timeline_zooms_and_leads_to_the_slowest_step(folder: RunFolder, tmp_path: Path) -> None:
    logged(folder, 100)
    slowed(folder, 11, 4.0)
    picture = ".lanes[data-shown]"
    with chromium(tmp_path / "profile") as browser:

        def labels(kind: str) -> list[str]:
            return browser.value(f"[...document.querySelectorAll('{picture} .{kind}')].map(each => each.textContent)")

        def box(kind: str) -> dict[str, float]:
            return browser.value(f"document.querySelector('{picture} .{kind}').getBoundingClientRect().toJSON()")

        browser.open(write_page(folder).as_uri(), width=1100)
        assert labels("time")[:3] == ["0 s", "0.5 s", "1 s"]
        assert len(labels("step")) == 4
        assert box("send")["bottom"] <= box("wait")["top"] + 0.2
        whole = box("both")["width"]

        browser.click("[data-zoom=in]")
        assert box("both")["width"] == pytest.approx(2 * whole, rel=0.01)
        assert len(labels("step")) == 2
        browser.click(picture, clicks=2)
        assert box("both")["width"] == pytest.approx(whole, rel=0.01)

        browser.drag(picture, 0.4, 0.5)
        assert box("both")["width"] == pytest.approx(whole * 1000 / 109, rel=0.02)  # the names take 90 of 1,090
        assert labels("time")[0] == "1.4 s"

        assert browser.value("document.querySelector('[data-view=\"1\"]').innerText") == "slow: step 12, 5 s"
        browser.click("[data-view='1']")
        assert labels("step") == ["step 12"]
        assert box("send")["width"] == pytest.approx(24 * box("both")["width"], rel=0.01)
        assert "timeline.json" in browser.value("document.querySelector('.timeline').innerText")
        assert browser.errors() == []


@pytest.mark.system
def test_a_live_page_keeps_a_zoomed_timeline(folder: RunFolder, tmp_path: Path) -> None:
    def shown(steps: int) -> Shown:
        logged(folder, steps)
        told = gather(folder)
        return Shown(version=f"v-{steps}", title="tiny", parts=parts(told), charts=charts(told))

    with chromium(tmp_path / "profile") as browser, Server(shown(20), port=0) as server:

        def first_step_after(steps: int) -> str:
            server.show(shown(steps))
            browser.wait_for(f"document.documentElement.dataset.version === 'v-{steps}'")
            return browser.value("document.querySelector('.lanes[data-shown] .step').textContent")

        browser.open(server.address, width=1100)
        browser.click("[data-zoom=in]")
        zoomed = browser.value("document.querySelector('.lanes[data-shown] .step').textContent")
        assert first_step_after(30) == zoomed
        browser.click("[data-zoom=out]")
        assert first_step_after(40) == f"step {gather(folder).why.run.steps[-4] + 1}" != zoomed
        assert browser.errors() == []


def test_thinning_keeps_both_ends_and_every_peak() -> None:
    curve: list[float | None] = [math.sin(n / 50) for n in range(100_000)]
    curve[54_321], curve[70_003], curve[5], curve[6] = 9.0, -9.0, None, math.nan
    places = kept({"a": curve, "b": [0.0] * len(curve)})
    assert {0, 99_999, 54_321, 70_003} <= {*places} and places == sorted({*places})
    assert len(places) <= 2 + 400 * 4
    assert kept({"a": [1.0, 2.0]}) == [0, 1] and kept({}) == []


@pytest.mark.system
def test_a_long_run_has_a_page_of_bounded_size(folder: RunFolder) -> None:
    logged(folder, 30)
    short = len(document(gather(folder)))
    logged(folder, 1000)
    assert write_page(folder).stat().st_size < short + 250_000


@pytest.mark.system
def test_the_command_writes_it_or_says_in_a_line_why_not(
    folder: RunFolder, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    from shoal.cli.main import main

    def run(*arguments: object) -> tuple[object, str, str]:
        with pytest.raises(SystemExit) as ended:
            main(["report", *map(str, arguments)])
        return ended.value.code, *capsys.readouterr()

    logged(folder, 30)
    status, out, _ = run(folder.root, "--json")
    assert not status and Path(json.loads(out)["path"]) == folder.root / "report.html"
    assert re.match("<!doctype html>", (folder.root / "report.html").read_text())
    assert not run(folder.root)[0]  # it replaces its own page
    (thesis := tmp_path / "thesis.md").write_text("years of work")
    for arguments, said in (
        ((tmp_path / "nowhere",), "no such folder"),
        ((folder.root, "--out", tmp_path), "cannot write here"),
        ((folder.root, "--out", thesis), "this command has not written it"),
        ((folder.root, "--out", tmp_path / "no" / "x.html"), "cannot write here"),
    ):
        status, _, err = run(*arguments)
        assert status == 2 and said in err and err.count("\n") == 1
    assert thesis.read_text() == "years of work"
