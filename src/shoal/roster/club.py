"""An elastic run as its members see it: how far it is, and every machine that is or was in it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal

from pydantic import BaseModel

from shoal.roster.credentials import MemberView, NetworkFolder, View
from shoal.roster.machines import machines_of
from shoal.roster.totals import Totals, WorkerRecord
from shoal.transport.peering.keys import key_part
from shoal.transport.peering.organisers import Organisers
from shoal.utils.files import write_whole

LEFT = "left"
EXPELLED = "expelled"
STATES = ("joining", "starting", "training", "spare", "standby", "waiting", "done")
"""Those that a connected member may report."""


class RunProgress(BaseModel):
    """The figures on this machine's screen, in ``network/progress.json``. Those that are not known yet are None."""

    step: int
    steps: int
    loss: float | None = None
    held_out_loss: float | None = None
    left_s: float | None = None

    @classmethod
    def read(cls, network: NetworkFolder) -> RunProgress | None:
        with suppress(OSError, ValueError):
            return cls.model_validate_json(network.progress.read_bytes())
        return None

    def write(self, network: NetworkFolder) -> None:
        write_whole(network.progress, self.model_dump_json())


@dataclass(frozen=True, slots=True, kw_only=True)
class ClubMember:
    """One machine, with its totals over the whole run.

    Args:
        peer: the first of its `workers`.
        name: its user's ``--name``; empty if none was given.
        role: "organiser" if the host has named it.
        state: one of `STATES`, "connected", `LEFT` or `EXPELLED`; "" while this machine is not in the run to see it.
        share: of the model's FLOPs; None until any are counted.
        uploaded_bytes, downloaded_bytes: None if it has not told them.
    """

    peer: str
    workers: tuple[str, ...]
    name: str
    role: Literal["host", "organiser", "member"]
    state: str
    is_here: bool
    flops: float
    share: float | None
    uploaded_bytes: int | None
    downloaded_bytes: int | None

    @property
    def is_former(self) -> bool:
        return self.state in (LEFT, EXPELLED)


def club_members(network: NetworkFolder, views: Sequence[View] | None = None) -> list[ClubMember]:
    """All machines, with the largest contribution first. Guests and relays are no members.

    Args:
        views: those of `network`, if they have been read already.
    """
    views = network.views() if views is None else views
    totals = Totals.read(network.root)
    own_views = [view for view in views if view.doing.get("doing") != "forwarding"]
    here = {view.me: MemberView(peer=view.me, part="member", doing=view.doing) for view in own_views}
    present = {seen.peer: seen for view in views for seen in view.others if seen.part == "member"} | here
    statuses: dict[str, Mapping[str, Any]] = {**network.known_members()}
    statuses |= {record.peer: {"machine": record.machine} for record in totals.records.values()}
    statuses |= {peer: seen.doing for peer, seen in present.items() if seen.doing}
    records_peers = [record.peer for record in totals.records.values()]
    peers = {key_part(peer): peer for peer in (*totals.work, *statuses, *records_peers, *present)}  # the latest labels
    all_flops = sum(totals.work.values())
    organisers = network.rights.organisers()
    expelled = network.expelled()

    def member(workers: tuple[str, ...]) -> ClubMember:
        parts = [key_part(worker) for worker in workers]
        records = [totals.records[part] for part in parts if part in totals.records]
        own_flops = sum(amount for peer, amount in totals.work.items() if key_part(peer) in parts)
        state = _state([present[worker] for worker in workers if worker in present]) if views else ""
        return ClubMember(
            peer=workers[0],
            workers=workers,
            name=_name(records),
            role=_role(workers[0], organisers),
            state=EXPELLED if parts[0] in expelled else state,
            is_here=workers[0] in here,
            flops=own_flops,
            share=own_flops / all_flops if all_flops > 0 else None,
            uploaded_bytes=sum(record.uploaded_bytes for record in records) if records else None,
            downloaded_bytes=sum(record.downloaded_bytes for record in records) if records else None,
        )

    machines = machines_of({peer: statuses.get(peer, {}) for peer in peers.values()})
    return sorted(map(member, machines), key=lambda each: (-each.flops, each.peer))


def _name(records: Sequence[WorkerRecord]) -> str:
    return next((record.name for record in records if record.name), "")


def _role(peer: str, organisers: Organisers) -> Literal["host", "organiser", "member"]:
    if organisers.is_host(peer):
        return "host"
    return "organiser" if organisers.is_reserved and organisers.includes(peer) else "member"


def _state(connected: Sequence[MemberView]) -> str:
    """A machine's, from those of its workers that are `connected`."""
    reported = [worker.doing.get("doing") for worker in connected]
    if "training" in reported:
        return "training"
    return next((state for state in STATES if state in reported), "connected" if connected else LEFT)
