"""Fault scripts: timed events for the machines and links of a run. One format serves simulations and the lab.

    [[event]]
    at = "10 s"
    do = "cut"
    host = "bern"
    for = "30 s"

`load_script` expands a script into single changes: an event with a duration gets a second change that ends it, and
repeated or random events are unrolled, reproducibly for a given seed.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from random import Random
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field

from shoal.errors import UserError
from shoal.utils import schema
from shoal.utils.files import Source, check
from shoal.utils.units import Bandwidth, Seconds, Share

Kind = Literal[
    "set", "cut", "heal", "pause", "resume", "kill", "crash", "leave", "join", "jump-clock", "fill-disk"
]  # fmt: skip
Ending = Literal["restore", "free-disk"]
ENDINGS: dict[str, Kind | Ending] = {
    "set": "restore",
    "cut": "heal",
    "pause": "resume",
    "fill-disk": "free-disk",
}
"""The change that ends an event with a duration."""
FIGURES = ("bandwidth", "latency", "jitter", "loss", "corrupt")
_OF_LINKS = ("set", "restore", "cut", "heal")
MOST_EVENTS = 100_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """One injected fault or membership change.

    Args:
        do: ``"set"`` a link's properties; ``"restore"`` those of the cluster file; ``"cut"`` or ``"heal"`` a link, all
            links of a host, or all between groups of hosts; ``"pause"``, ``"resume"`` or ``"kill"`` all processes of a
            host (``"kill"`` also cuts its links); ``"crash"`` them, while the links stay; ask them to ``"leave"``;
            ``"join"`` again, or for the first time; make a host's wall clock jump; fill or free its disk.
        at: seconds after the script's start.
        from_, to: hosts; both directions, unless `one_way`.
        groups: groups of hosts; the remaining hosts form one more.
        bandwidth: IP bytes/s. The other properties are as in a cluster file.
        corrupt: fraction of packets that arrive with a flipped bit.
        by: seconds that a clock jumps, backwards if negative.
    """

    do: Kind | Ending
    at: float = 0.0
    host: str | None = None
    from_: str | None = None
    to: str | None = None
    groups: tuple[tuple[str, ...], ...] | None = None
    one_way: bool = False
    bandwidth: float | None = None
    latency: float | None = None
    jitter: float | None = None
    loss: float | None = None
    corrupt: float | None = None
    by: float | None = None

    def problem(self) -> tuple[str, str, str] | None:
        """(key, problem, hint) if fields are missing or contradict each other; otherwise None."""
        link = self.from_ is not None or self.to is not None
        figures = [key for key in FIGURES if getattr(self, key) is not None]
        if link and (self.from_ is None or self.to is None):
            return "from", "a link has two ends", "write from and to"
        if link + (self.host is not None) + (self.groups is not None) != 1:
            return "host", "an event needs exactly one target", "write from and to, or host"
        if self.do not in _OF_LINKS and self.host is None:
            return "do", f"{self.do} applies to a host", "write host instead of from and to"
        if self.groups is not None and self.do not in ("cut", "heal"):
            return "groups", f"{self.do} applies to one link", "write from and to"
        if self.do == "set" and not (link and figures):
            return "do", "nothing to set", "write from, to, and bandwidth, latency, jitter, loss or corrupt"
        if self.do != "set" and figures:
            return figures[0], f"{self.do} takes no link properties", 'leave it out, or write do = "set"'
        if self.jitter and self.latency == 0:
            return "jitter", "a link without latency cannot have jitter", "write its mean latency"
        if (self.do == "jump-clock") != (self.by is not None):
            return "by", "jump-clock needs by, and no other event takes it", 'write do = "jump-clock" and by = "1 h"'
        return None

    def hosts(self) -> Iterator[tuple[str, str]]:
        """(key, host) of every host that this change names."""
        for key, name in (("host", self.host), ("from", self.from_), ("to", self.to)):
            if name is not None:
                yield key, name
        for group in self.groups or ():
            for name in group:
                yield "groups", name

    def crosses(self, src: str, dst: str) -> bool:
        """Whether this change affects the link from host `src` to host `dst`."""
        if self.host is not None:
            return self.host in (src, dst)
        if self.groups is not None:
            sides = [next((n for n, group in enumerate(self.groups) if end in group), -1) for end in (src, dst)]
            return sides[0] != sides[1]
        return (src, dst) == (self.from_, self.to) or (not self.one_way and (dst, src) == (self.from_, self.to))

    def order(self) -> dict[str, Any]:
        """This change as JSON for the switch."""
        return {key: value for key, value in asdict(self).items() if value is not None}


class _EventTable(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    at: Seconds = Field(
        ge=0, examples=["10 s"], description="Time after the first training step or the script's start."
    )
    do: Kind = Field(examples=["cut"], description="The kind of event.")
    host: str | None = Field(default=None, examples=["bern"], description="Target: this host, or all its links.")
    from_: str | None = Field(default=None, alias="from", examples=["oslo"], description="Target: a link's source.")
    to: str | None = Field(default=None, examples=["bern"], description="Target: that link's destination.")
    groups: list[list[str]] | None = Field(
        default=None, examples=[[["oslo", "bern"]]], description="Target: all links between a group and other hosts."
    )
    one_way: bool = Field(default=False, description="Leave the link's reverse direction unchanged.")
    for_: Seconds | None = Field(
        default=None,
        alias="for",
        gt=0,
        examples=["30 s"],
        description="Undo the event after this time; default: never.",
    )
    every: Seconds | None = Field(
        default=None,
        gt=0,
        examples=["10 s"],
        description="Repeat at this interval, each time on a random host if no target is named.",
    )
    until: Seconds | None = Field(default=None, gt=0, examples=["5 min"], description="When the repetition ends.")
    seed: int = Field(default=0, description="Seed for choosing random hosts.")
    bandwidth: Bandwidth | None = Field(default=None, gt=0, examples=["10 Mbps"], description="New link bandwidth.")
    latency: Seconds | None = Field(default=None, ge=0, examples=["50 ms"], description="New one-way latency.")
    jitter: Seconds | None = Field(default=None, ge=0, examples=["5 ms"], description="New jitter of the latency.")
    loss: Share | None = Field(default=None, ge=0, lt=1, examples=["1 %"], description="New packet loss rate.")
    corrupt: Share | None = Field(
        default=None, ge=0, lt=1, examples=["0.1 %"], description="Share of packets that arrive with a flipped bit."
    )
    by: Seconds | None = Field(default=None, examples=["1 h"], description="How far the host's clock jumps ahead.")
    back: bool = Field(default=False, description="Make the clock jump backwards instead.")

    def change(self) -> Change:
        return Change(
            do=self.do,
            at=self.at,
            host=self.host,
            from_=self.from_,
            to=self.to,
            groups=None if self.groups is None else tuple(map(tuple, self.groups)),
            one_way=self.one_way,
            bandwidth=self.bandwidth,
            latency=self.latency,
            jitter=self.jitter,
            loss=self.loss,
            corrupt=self.corrupt,
            by=None if self.by is None else -self.by if self.back else self.by,
        )

    @property
    def drawn(self) -> bool:
        """Whether each repetition targets a random host."""
        return self.every is not None and self.host is None and self.from_ is None and self.groups is None

    def times(self) -> Iterator[float]:
        yield self.at
        if self.every is not None and self.until is not None:
            n = 1
            while self.at + n * self.every <= self.until:
                yield self.at + n * self.every
                n += 1


class ScriptFile(BaseModel):
    """A fault script: timed events for the machines and links of a run."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    event: list[_EventTable] = Field(min_length=1)


def load_script(path: str | Path, hosts: Sequence[str]) -> list[Change]:
    """The changes in the script at `path`, in the order of their times.

    Args:
        hosts: the hosts of the cluster.

    Raises:
        UserError: gives file, line, key, value and a hint for every problem.
    """
    source = Source.read(path)
    tables = source.validate(ScriptFile).event
    check([error for n, table in enumerate(tables) for error in _problems(source, n, table, hosts)], file=source.file)
    return list(_written_out(tables, hosts, source))


def _problems(source: Source, n: int, table: _EventTable, hosts: Sequence[str]) -> Iterator[UserError]:
    change = replace(table.change(), host=hosts[0]) if table.drawn else table.change()
    if found := change.problem():
        key, problem, hint = found
        yield source.error(("event", n, key), problem, hint=hint, shown=False)
    for key, place in table.change().hosts():
        if place not in hosts:
            text = "no such host" if key != "groups" else f"no such host as {place!r}"
            yield source.error(("event", n, key), text, hint=schema.nearest(place, list(hosts)))
    if (table.every is None) != (table.until is None):
        yield source.error(
            ("event", n, "every"),
            "every and until must be given together",
            hint='write every = "10 s" and until = "5 min"',
        )
    elif table.every and table.until and (table.until - table.at) / table.every > MOST_EVENTS:
        yield source.error(
            ("event", n, "every"), f"that is more than {MOST_EVENTS:,} times", hint="write a longer time"
        )
    if table.for_ is not None and table.do not in ENDINGS:
        yield source.error(("event", n, "for"), f"{table.do} has no duration", hint="leave it out")
    if table.back and table.by is None:
        yield source.error(("event", n, "back"), "back applies only to jump-clock", hint="leave it out")


def _written_out(tables: Sequence[_EventTable], hosts: Sequence[str], source: Source) -> Iterator[Change]:
    """Every single change in the order of times, and at equal times in the order of the file."""
    joins_first = {}
    for table in sorted(tables, key=lambda table: table.at):
        if table.host is not None:
            joins_first.setdefault(table.host, table.do == "join")
    there = {host for host in hosts if not joins_first.get(host)}
    draws = [Random(table.seed) for table in tables]
    agenda = [(at, True, n, table.change()) for n, table in enumerate(tables) for at in table.times()]
    heapq.heapify(agenda)
    while agenda:
        at, begins, n, change = heapq.heappop(agenda)  # at equal times, endings come first
        table = tables[n]
        if table.drawn and begins:
            able = sorted(set(hosts) - there if table.do == "join" else there)
            if len(able) <= (table.do != "join"):
                continue  # no host can join, or only one is left
            change = replace(change, host=draws[n].choice(able))
        change = replace(change, at=at)
        if change.do == "join":
            if change.host in there:
                hint = "add a leave, crash or kill event for it first"
                raise source.error(("event", n, "host"), f"it is already a member at {at:g} s", hint=hint)
            there.add(str(change.host))
        elif change.do in ("kill", "crash", "leave"):
            there.discard(str(change.host))
        yield change
        if table.for_ is not None and begins:
            over = replace(change, do=ENDINGS[table.do], **dict.fromkeys(FIGURES))
            heapq.heappush(agenda, (at + table.for_, False, n, over))
