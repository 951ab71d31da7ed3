"""No message changes unless the number of the protocol does, or that number has not been released."""

from __future__ import annotations

import dataclasses
import zlib

import pytest

import shoal
from released import homes, projects
from released.wire import pin, records, samples
from shoal.elastic.stages import messages

RELEASED = max(pin.RELEASED_PROTOCOLS.values())


@pytest.mark.parametrize("part", ["samples", "records", pytest.param("traffic", marks=pytest.mark.system)])
def test_messages_are_as_pinned(part: str) -> None:
    pin.check(pin.pinned()[part], pin.PARTS[part]())


def test_the_pinned_messages_are_those_of_this_protocol() -> None:
    assert pin.pinned()["protocol"] == shoal.PROTOCOL, f"run `{pin.RECORD}`"


def test_every_release_has_its_protocol_and_stored_runs() -> None:
    assert pin.RELEASED_PROTOCOLS.keys() == {run.release for run in (homes.RUNS | projects.RUNS).values()}


def test_a_new_field_is_reported_with_the_command_that_records_it(monkeypatch: pytest.MonkeyPatch) -> None:
    before = records.outlines()
    longer = dataclasses.make_dataclass("Loaded", [("mood", int, 0)], bases=(messages.Loaded,), frozen=True)
    monkeypatch.setattr(messages, "Loaded", longer)
    monkeypatch.setattr(shoal, "PROTOCOL", RELEASED + 1)
    with pytest.raises(AssertionError, match=rf"keep its number and run `{pin.RECORD}`\.\npool's loaded stage: mood\n"):
        pin.check(before, records.outlines())


def test_another_encoding_under_a_released_protocol_asks_for_a_new_number(monkeypatch: pytest.MonkeyPatch) -> None:
    before = samples.encoded()
    compress = zlib.compress
    monkeypatch.setattr(zlib, "compress", lambda content: compress(content + b" "))
    monkeypatch.setattr(shoal, "PROTOCOL", RELEASED)
    with pytest.raises(AssertionError, match=rf"raise PROTOCOL to {RELEASED + 1} .*\nreport, decompressed\n"):
        pin.check(before, samples.encoded())


def test_a_released_protocol_is_not_recorded_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shoal, "PROTOCOL", RELEASED)
    with pytest.raises(SystemExit, match=f"protocol {RELEASED} is released"):
        pin.current()
