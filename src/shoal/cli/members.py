"""The table of an elastic run's members, and finding one of them by name."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from shoal.errors import UserError
from shoal.hub.transfer_rate import DownloadStatus
from shoal.roster.club import ClubMember, RunProgress
from shoal.roster.credentials import MemberView, NetworkFolder, View
from shoal.roster.machines import machines_of
from shoal.transport.peering.keys import key_part
from shoal.utils import registry
from shoal.utils.text import Table, count, nats, size, stopwatch

LEAST_LOSS = 0.0005
"""Less packet loss would be shown as 0.0%."""
COLUMNS = ("peer", "state", "throughput", "work", "uploaded", "downloaded", "round trip", "sent", "received", "layers")
OPTIONAL_COLUMNS = ("uploaded", "downloaded", "layers")
"""They are left out while they are empty."""


def peer_lines(views: Sequence[View], club: Sequence[ClubMember] = ()) -> list[str]:
    """The table of ``shoal peers``: a row for each machine in the `views` of this machine's workers, and then for each
    former member of `club`, which has the totals."""
    mine = {view.me: MemberView(peer=view.me, part="member", doing=view.doing) for view in views}
    seen = {other.peer: other for view in views for other in view.others} | mine
    machines = machines_of({peer: one.doing for peer, one in seen.items()})
    machines.sort(key=lambda workers: (workers[0] not in mine, seen[workers[0]].part != "member"))
    member_of = {worker: member for member in club for worker in member.workers}
    pipeline_speed = _pipeline_speed(seen.values())
    rows: list[Sequence[str]] = []
    for workers in machines:
        links = ("here", "", "") if workers[0] in mine else _links(workers, views)
        held = (re.sub(r"[^\w.,* -]", "", str(seen[peer].doing.get("holds", ""))) for peer in workers)
        layers = "; ".join(dict.fromkeys(filter(None, held)))[:100]
        member = member_of.get(workers[0])
        state = _state([seen[peer] for peer in workers], pipeline_speed)
        rows.append((_name(workers, member), *state, *_totals(member), *links, layers))
    former = [member for member in club if member.is_former and seen.keys().isdisjoint(member.workers)]
    rows += [(_name(member.workers, member), member.state, "", *_totals(member), "", "", "", "") for member in former]
    empty = [title for title in OPTIONAL_COLUMNS if not any(row[COLUMNS.index(title)] for row in rows)]
    return Table(COLUMNS, rows).without(*empty).lines()


def progress_line(progress: RunProgress) -> str:
    losses = {"loss": progress.loss, "held-out": progress.held_out_loss}
    figures = [f"{name} {nats(loss)}" for name, loss in losses.items() if loss is not None]
    left = [f"{stopwatch(progress.left_s)} left"] if progress.left_s else []
    return "  ".join([f"step {progress.step}/{progress.steps}", *figures, *left])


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


def _speeds(workers: Iterable[MemberView]) -> list[float]:
    return [speed for each in workers if isinstance(speed := each.doing.get("tokens_per_s"), int | float)]


def _name(workers: Sequence[str], member: ClubMember | None) -> str:
    """A machine's, followed by what that does not say."""
    remarks = [f"{len(workers)} devices"] if len(workers) > 1 else []
    if member is not None and member.name not in ("", workers[0].rpartition("-")[0]):
        remarks.insert(0, f'"{member.name}"')
    if member is not None and member.role != "member":
        remarks.append(member.role)
    return workers[0] + (f" ({', '.join(remarks)})" if remarks else "")


def _totals(member: ClubMember | None) -> list[str]:
    """A machine's share of all work, and all its traffic."""
    if member is None:
        return ["", "", ""]
    traffic = ["" if nbytes is None else size(nbytes) for nbytes in (member.uploaded_bytes, member.downloaded_bytes)]
    return ["" if member.share is None else f"{member.share:.1%}", *traffic]


def _pipeline_speed(workers: Iterable[MemberView]) -> float:
    """The mean throughput of a pool's pipelines. Only their last stages count tokens."""
    speeds = [speed for speed in _speeds(each for each in workers if each.doing.get("holds")) if speed]
    return sum(speeds) / len(speeds) if speeds else 0.0


def _state(workers: Sequence[MemberView], pipeline_speed: float) -> tuple[str, str]:
    """A machine's state and throughput."""
    first = next((worker for worker in workers if "step" in worker.doing), workers[0])
    doing = {"guest": "downloading to join", "relay": "forwarding"}.get(first.part) or _doing(first.doing)
    if (download := DownloadStatus.decode(first.doing.get("download"))) is not None:
        doing += f": {download}" if first.part == "guest" else f", downloading {download}"
    speeds = _speeds(workers)
    speed = sum(speeds)
    if not speed and first.doing.get("holds"):
        speed = pipeline_speed
    task = str(first.doing.get("task"))
    unit = "target" if ":" in task or task == "custom" else registry.constant("tasks", task, "sample_name") or "token"
    return doing, f"{count(speed)} {unit}s/s" if speeds else ""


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
