"""Compares today's messages with the pinned ones."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import shoal
from released.wire import records, samples, traffic

FILE = Path(__file__).with_name("pinned.json")
RELEASED_PROTOCOLS = {
    "bc442e9": 1,
    "4182ea3": 1,
    "f373017b": 2,
    "a50665bc": 3,
    "81679313": 4,
    "d72f893e": 5,
    "f0f3beeb": 6,
}
RECORD = "python tests/released/record.py messages"
PARTS = {"samples": samples.encoded, "records": records.outlines, "traffic": traffic.forms}


def pinned() -> dict[str, Any]:
    return json.loads(FILE.read_text())


def current() -> dict[str, Any]:
    """The contents for `FILE`. Exits if the protocol has been released, since its messages can no longer change."""
    if is_released():
        raise SystemExit(f"protocol {shoal.PROTOCOL} is released, so its messages are final; {remedy()}")
    return {"protocol": shoal.PROTOCOL} | {part: describe() for part, describe in PARTS.items()}


def is_released() -> bool:
    return max(RELEASED_PROTOCOLS.values()) >= shoal.PROTOCOL


def remedy() -> str:
    if is_released():
        number = max(RELEASED_PROTOCOLS.values()) + 1
        return f"raise PROTOCOL to {number} in src/shoal/__init__.py and docs/formats.md, and then run `{RECORD}`"
    return f"protocol {shoal.PROTOCOL} is not released yet, so keep its number and run `{RECORD}`"


def check(before: Mapping[str, Any], now: Mapping[str, Any]) -> None:
    """Fail with the messages that differ, and with what to do."""
    changes = [
        f"{name}\n  pinned: {before.get(name)}\n  now:    {now.get(name)}"
        for name in sorted({*before, *now})
        if before.get(name) != now.get(name)
    ]
    if changes:
        problem = "These messages have changed, so members with earlier code may misread them."
        raise AssertionError("\n".join([f"{problem} If that is intended: {remedy()}.", *changes]))
