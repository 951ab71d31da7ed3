"""The first phase of every recovery: each member reports its state, and all members learn all reports.

Replicas (`shoal.runtime.worker.group`), pools (`shoal.runtime.worker.pooling`) and experts
(`shoal.runtime.worker.expert_group`) differ in what they report and in the transfers that follow from it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from functools import cache
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError

from shoal.core.decisions import read, to_payload
from shoal.core.world import Peer, Tag, World, only_bytes
from shoal.errors import BadMessage

T = TypeVar("T")

TRANSFER_S = 6 * 3600.0
"""Deadline for a live member that is planning, downloading weights or transferring state. A failed member is detected
much earlier, by ``run.peer_deadline``."""

_adapter = cache(TypeAdapter[Any])


async def gather(world: World, tag: Tag, mine: T, *, within: float | None = None) -> dict[Peer, T]:
    """Every member's report, a dataclass like `mine`. The first member collects and broadcasts them.

    Args:
        within: seconds to wait for a report; by default ``run.wait_deadline``.

    Raises:
        Late: a member has not reported in time.
        BadMessage: a report is malformed.
    """
    leader, *others = world.peers
    own: Any = mine
    if world.me == leader:
        reports = [asdict(own), *[await _receive(world, tag, peer, within) for peer in others]]
        for peer in others:
            await _send(world, tag, peer, {"said": reports})
    else:
        await _send(world, tag, leader, asdict(own))
        # Longer than the leader waits, so that a late member is blamed and not the leader.
        told = await _receive(world, tag, leader, within and 2 * within)
        reports = checked(leader, tag, lambda: [told["said"][n] for n in range(len(world.peers))])
    return {peer: validated(peer, tag, type(mine), raw) for peer, raw in zip(world.peers, reports, strict=True)}


def validated(peer: Peer, tag: Tag, kind: type[T], raw: object) -> T:
    """The JSON object `raw` from `peer`, as a `kind`."""
    return checked(peer, tag, lambda: _adapter(kind).validate_python(raw))


def checked(peer: Peer, tag: Tag, parse: Callable[[], T]) -> T:
    """Call `parse`, and blame `peer` if its message cannot be parsed."""
    try:
        return parse()
    except ValidationError as error:
        why = error.errors(include_input=False)[0]["msg"]
        raise BadMessage(peer, tag.step, f"{tag.kind}: not readable: {why}") from None
    except (LookupError, TypeError, ValueError) as error:
        raise BadMessage(peer, tag.step, f"{tag.kind}: not readable") from error


async def _send(world: World, tag: Tag, to: Peer, report: Mapping[str, Any]) -> None:
    if world.numeric:
        await world.send(to, tag, to_payload(report))
    else:  # in timing mode only a message's tag arrives
        text = json.dumps(report)
        await world.send(to, replace(tag, part=(*tag.part, text)), only_bytes(len(text)))


async def _receive(world: World, tag: Tag, source: Peer, within: float | None) -> dict[str, Any]:
    if world.numeric:
        return read(await world.recv(tag, source=source, within=within), {})
    message = await world.recv_any(tag.kind, match=lambda m: (m.source, m.tag.part[:-1]) == (source, tag.part))
    return json.loads(str(message.tag.part[-1]))
