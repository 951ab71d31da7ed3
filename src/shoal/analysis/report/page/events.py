"""The unusual events of a run, in words."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from shoal.processes.log_reader import LASTING
from shoal.utils.text import MOST_NAMES, Table, clock, names, short_decimals, size
from shoal.utils.trace import Event

ROUTINE = frozenset(
    {"take", "digest", "decision", "step", "data", "start", "pace", "memory", "met", "peer-ended"}
    | {"interlude", "saving", "link", "shards", "corpus", "contributions", "round", "fast-links", "stale-group"}
)
"""Events that healthy runs have all the time; the page does not list them."""
SHOWN_ELSEWHERE = frozenset({"members", "epoch", "roles", "broken-off", "resume", "returns", *LASTING})
"""Events that other sections present."""
SENTENCES = {
    "codecs": "The codecs between stages changed: {codecs}",
    "drifting": "The replicas are drifting apart, by {drift} of their weights",
    "drop": "The step ended after {computed} of {of} micro-batches",
    "dropout": "{peer} dropped out of a secure sum: {why}",
    "dropped": "The step was dropped, to stop or to meet at once",
    "link-stalled": "The link to {to} stalled",
    "nonfinite": "A gradient was not finite, so the step was skipped",
    "overflow": "A gradient overflowed in float16; the loss scale is {scale}",
    "peer-lost": "{peer} was lost: {why}",
    "refused": "A message of {source} was refused: {why}",
    "renewal": "The members met again: {reason}",
    "shares": "The shares of the batch changed: {shares}",
    "standby": "Went on standby",
    "stopping": "The run was asked to stop",
    "synchronisation": "The members chose their shares of the batch: {shares}",
    "unsaved": "A checkpoint was not saved: {why}",
    "waiting": "The run waited for members: {why}",
    "wider-codecs": "A codec harmed the loss, and was replaced: {codecs}",
}
"""Kind → its text. Any other kind is shown with its fields."""
LONGEST_TEXT = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class Happening:
    """An event, and the workers that logged it."""

    at: float
    kind: str
    who: tuple[str, ...]
    fields: Mapping[str, Any]

    @property
    def text(self) -> str:
        given = {key: value for key, value in self.fields.items() if key != "step" and value not in ([], {}, None, "")}
        shown = {key: _value_text(key, value) for key, value in given.items()}
        with suppress(KeyError):
            return SENTENCES[self.kind].format_map(shown)[:LONGEST_TEXT]
        details = ", ".join(f"{key.removesuffix('_s').replace('_', ' ')} {text}" for key, text in shown.items())
        return ": ".join(filter(None, (self.kind, details)))[:LONGEST_TEXT]


def unusual_events(logs: Mapping[str, Sequence[Event]]) -> Iterator[Happening]:
    """In order of time. An event that several workers logged alike appears once, with the earliest time."""
    found: dict[str, list[Event]] = {}
    hidden = ROUTINE | SHOWN_ELSEWHERE
    for event in sorted((e for events in logs.values() for e in events if e.kind not in hidden), key=lambda e: e.at):
        found.setdefault(json.dumps([event.kind, event.fields], sort_keys=True, default=str), []).append(event)
    for same in found.values():
        who = tuple(dict.fromkeys(event.peer for event in same))
        yield Happening(at=same[0].at, kind=same[0].kind, who=who, fields=same[0].fields)


def event_table(events: Sequence[Happening]) -> Table:
    def step_of(event: Happening) -> str:
        return f"{step:,}" if isinstance(step := event.fields.get("step"), int) else "–"

    rows = [(clock(event.at), step_of(event), names(event.who), event.text) for event in events]
    return Table(("at", "after step", "logged by", "event"), rows)


def _value_text(key: str, value: Any) -> str:
    match value:
        case dict():
            parts = [f"{name} {_value_text(name, each)}" for name, each in value.items()]
            return names(parts) if len(parts) > MOST_NAMES else ", ".join(parts)
        case list():
            return names(_value_text(key, each) for each in value)
        case int() | float() if (key == "seconds" or key.endswith("_s")) and "_per_" not in key and value < 1e12:
            return clock(value)
        case int() if key.endswith("bytes"):
            return size(value)
        case float():
            return f"{value:.3g}" if abs(value) < 1000 else f"{value:,.0f}"
        case _:
            return short_decimals(str(value))
