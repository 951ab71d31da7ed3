"""Logs that grow while they are read."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from shoal.preparation.prepare import prepare
from shoal.processes.log_reader import Logs, Tail
from shoal.runtime.worker import RunFolder


def test_every_line_is_read_once_and_a_torn_one_when_it_is_whole(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    tail = Tail(path)
    assert tail.read() == ([], False)
    path.write_text('{"n":1}\n{"n":2}\n{"n"')
    assert tail.read() == ([{"n": 1}, {"n": 2}], True)
    assert tail.read() == ([], False)
    with path.open("a") as file:
        file.write(':3}\nnothing of ours\n{"n":4}')
    assert tail.read() == ([{"n": 3}, {"n": 4}], False)
    with path.open("a") as file:
        file.write('\n{"n":5}\n')
    assert tail.read() == ([{"n": 5}], False)


def test_a_file_that_was_replaced_or_begun_anew_is_read_from_its_beginning(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    other = tmp_path / "b.jsonl"
    tail = Tail(path)
    path.write_text('{"n":1}\n')
    tail.read()
    other.write_text('{"n":2}\n{"n":3}\n')
    other.replace(path)
    assert tail.read() == ([{"n": 2}, {"n": 3}], True)
    path.write_text('{"n":4}\n')
    assert tail.read() == ([{"n": 4}], True)


def test_of_a_long_file_only_the_end_is_read(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text("".join(f'{{"n":{n}}}\n' for n in range(100, 200)))
    tail = Tail(path, most_bytes=25)  # of lines of ten
    assert tail.read() == ([{"n": 198}, {"n": 199}], True) and not tail.whole


@pytest.fixture
def folder(tmp_path: Path) -> RunFolder:
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (tmp_path / "job.toml").write_text(
        'name = "tiny"\n[model]\nargs = { width = 8, layers = 1, heads = 1 }\n[data]\nsource = "files"\n'
        'files = ["text.txt"]\nsequence = 16\n[run]\nthreads = 1\n'
    )
    return prepare(tmp_path / "job.toml", workers=1, runs=tmp_path / "runs").folder


def test_forget_drops_old_steps_and_keeps_other_events(folder: RunFolder) -> None:
    """A step a second, with one span."""
    peer = Logs(folder).peers[0]

    def log(steps: range) -> None:
        with folder.events(peer).open("a") as events, folder.spans(peer).open("a") as spans:
            for n in steps:
                span = {"lane": "compute", "name": "forward", "start": n + 0.25, "stop": n + 0.75}
                spans.write(json.dumps(span) + "\n")
                events.write(f'{{"at":{n + 0.5},"kind":"take","n":{n}}}\n{{"at":{n + 1.0},"kind":"step","step":{n}}}\n')

    log(range(10))
    with folder.events(peer).open("a") as events:
        events.write('{"at":10.0,"kind":"peer-lost","peer":"x"}\n')
    logs = Logs(folder, most_spans=7)
    assert [event.kind for event in logs.events[peer]] == ["step"] * 10 + ["peer-lost"]
    log(range(10, 20))
    assert [event.fields["step"] for event in logs.refresh()] == [*range(10, 20)]
    assert logs.refresh() == []
    logs.forget()
    assert [span.start for span in logs.spans[peer]] == [n + 0.25 for n in range(12, 20)]
    assert logs.since[peer] == 12.75
    assert [event.fields.get("step") for event in logs.events[peer]] == [None, *range(12, 20)]
