"""The table of an elastic run's members, and finding one of them by name."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from shoal.errors import UserError
from shoal.runtime.roster.credentials import MemberView, NetworkFolder, View
from shoal.runtime.roster.machines import machines_of
from shoal.transport.peering.keys import key_part
from shoal.utils import registry
from shoal.utils.text import aligned, count, names, size
from shoal.utils.transfer_rate import DownloadStatus

LEAST_LOSS = 0.0005
"""Less packet loss would be shown as 0.0%."""
MOST_FORMER = 12


def peer_lines(views: Sequence[View], former: Sequence[MemberView] = ()) -> list[str]:
    """The table of ``shoal peers``, with one row per machine, from the `views` of this machine's workers.

    A last line names the machines of the `former` members.
    """
    mine = {view.me: MemberView(peer=view.me, part="member", doing=view.doing) for view in views}
    seen = {other.peer: other for view in views for other in view.others} | mine
    machines = machines_of({peer: one.doing for peer, one in seen.items()})
    machines.sort(key=lambda workers: (workers[0] not in mine, seen[workers[0]].part != "member"))
    rows: list[tuple[str, ...]] = [("peer", "state", "throughput", "work", "round trip", "sent", "received", "layers")]
    pipeline_speed = _pipeline_speed(seen.values())
    for workers in machines:
        links = ("here", "", "") if workers[0] in mine else _links(workers, views)
        held = (re.sub(r"[^\w.,* -]", "", str(seen[peer].doing.get("holds", ""))) for peer in workers)
        layers = "; ".join(dict.fromkeys(filter(None, held)))[:100]
        members = [seen[peer] for peer in workers]
        rows.append((*_state(members, pipeline_speed), _share(members), *links, layers))
    lines = aligned(rows if any(row[-1] for row in rows[1:]) else [row[:-1] for row in rows])
    if former:
        left = machines_of({member.peer: member.doing for member in former})
        lines.append(f"left: {names((workers[0] for workers in left), MOST_FORMER)}")
    return lines


def _known_workers(network: NetworkFolder) -> list[list[MemberView]]:
    """Those that are connected, this machine's, those that have left, and those of which only an address is known."""
    views = network.views()
    return [
        [seen for view in views for seen in view.others],
        [MemberView(peer=view.me, part="member", doing=view.doing) for view in views],
        network.former_members(),
        [MemberView(peer=contact.peer, part="member") for contact in network.contacts()],
    ]


def machines_with(parts: Collection[str], network: NetworkFolder) -> list[str]:
    """The names of the machines whose workers' names end in these key-derived `parts`."""
    workers = {key_part(worker.peer): worker for group in reversed(_known_workers(network)) for worker in group}
    statuses = {workers[part].peer: workers[part].doing for part in parts if part in workers}
    return [*(machine[0] for machine in machines_of(statuses)), *sorted({*parts} - workers.keys())]


def machine_named(word: str, network: NetworkFolder, *, key: str) -> list[MemberView]:
    """The workers of the machine that `word`, the value of the argument `key`, names. A present one takes precedence.

    `word` is a worker's full name, or a machine's name without its key suffix. A full name need not be known.

    Raises:
        UserError: no machine or several machines match.
    """
    for group in _known_workers(network):
        members = {member.peer: member for member in group}
        machines = machines_of({peer: member.doing for peer, member in members.items()})
        matches = [workers for workers in machines if word in workers or workers[0].rpartition("-")[0] == word]
        if len(matches) > 1:
            listed = ", ".join(workers[0] for workers in matches)
            raise UserError(f"several peers match: {listed}", key=key, value=word, hint="write the whole name")
        if matches:
            return [members[worker] for worker in matches[0]]
    if not re.fullmatch("[a-z0-9-]+-[a-z2-7]{8}", word):
        raise UserError("no such peer", key=key, value=word, hint="see `shoal peers`")
    return [MemberView(peer=word, part="member")]


def _numbers(workers: Iterable[MemberView], key: str) -> list[float]:
    return [number for each in workers if isinstance(number := each.doing.get(key), int | float)]


def _speeds(workers: Iterable[MemberView]) -> list[float]:
    return _numbers(workers, "tokens_per_s")


def _share(workers: Iterable[MemberView]) -> str:
    """A machine's share of the recent work, as its workers report it."""
    shares = [share for share in _numbers(workers, "share") if 0 <= share <= 1]
    return f"{sum(shares):.0%}" if shares else ""


def _pipeline_speed(workers: Iterable[MemberView]) -> float:
    """The mean throughput of a pool's pipelines. Only their last stages count tokens."""
    speeds = [speed for speed in _speeds(each for each in workers if each.doing.get("holds")) if speed]
    return sum(speeds) / len(speeds) if speeds else 0.0


def _state(workers: Sequence[MemberView], pipeline_speed: float) -> tuple[str, str, str]:
    """A machine's name, state and throughput."""
    first = next((worker for worker in workers if "step" in worker.doing), workers[0])
    name = workers[0].peer + (f" ({len(workers)} devices)" if len(workers) > 1 else "")
    doing = {"guest": "downloading to join", "relay": "forwarding"}.get(first.part) or _doing(first.doing)
    if (download := DownloadStatus.decode(first.doing.get("download"))) is not None:
        doing += f": {download}" if first.part == "guest" else f", downloading {download}"
    speeds = _speeds(workers)
    speed = sum(speeds)
    if not speed and first.doing.get("holds"):
        speed = pipeline_speed
    task = str(first.doing.get("task"))
    unit = "target" if ":" in task or task == "custom" else registry.constant("tasks", task, "sample_name") or "token"
    return name, doing, f"{count(speed)} {unit}s/s" if speeds else ""


def _links(workers: Collection[str], views: Sequence[View]) -> tuple[str, str, str]:
    """The round trip to a machine's `workers`, and the traffic between them and all of this machine's."""
    links = [seen for view in views for seen in view.others if seen.peer in workers]
    away = "" if links[0].round_trip_s is None else f"{1000 * links[0].round_trip_s:.3g} ms"
    away += f" through {links[0].through}" if links[0].through else ""
    if links[0].relay:
        away += " through a public relay" if links[0].public_relay else " through a relay"
    if (loss := max(seen.loss or 0.0 for seen in links)) >= LEAST_LOSS:
        away += f", {loss:.1%} packet loss"
    sent, received = sum(seen.sent_bytes_per_s for seen in links), sum(seen.received_bytes_per_s for seen in links)
    return away.strip(), f"{size(round(sent))}/s", f"{size(round(received))}/s"


def _doing(said: Mapping[str, Any]) -> str:
    """A peer's self-reported state, truncated because it is untrusted."""
    doing, step, steps = (str(said.get(key, ""))[:12] for key in ("doing", "step", "steps"))
    return " ".join(filter(None, (doing, step and f"step {step}/{steps}"))) or "connected"
