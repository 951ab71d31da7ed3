"""Text for elastic runs: the member table and invitations. Does not import torch."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from shoal.errors import UserError
from shoal.runtime.launch.credentials import MemberView, View
from shoal.transport.peering.invitation import Invitation
from shoal.utils.text import aligned, count, plural, size


def peer_lines(views: Sequence[View]) -> list[str]:
    """The table of ``shoal peers``, from the `views` of this machine's workers."""
    mine = {view.me for view in views}
    others = {seen.peer: seen for view in views for seen in view.others if seen.peer not in mine}
    rows = [("peer", "state", "throughput", "round trip", "sent", "received")]
    rows += [(view.me, _doing(view.doing), _speed(view.doing), "here", "", "") for view in views]
    rows += [_row(others[peer]) for peer in sorted(others, key=lambda peer: (others[peer].part != "member", peer))]
    said = {view.me: view.doing for view in views} | {peer: seen.doing for peer, seen in others.items()}
    layers = [re.sub(r"[^\w.,* -]", "", str(said.get(row[0], {}).get("holds", "")))[:100] for row in rows[1:]]
    return aligned([(*row, held) for row, held in zip(rows, ["layers", *layers], strict=True)] if any(layers) else rows)


def resolve_peer(word: str, there: Collection[str]) -> str:
    """Resolve a full name, or the name without its key suffix of one of the connected peers `there`.

    Raises:
        UserError: no peer or several peers match.
    """
    found = [word] if word in there else [peer for peer in sorted(there) if peer.rpartition("-")[0] == word]
    if len(found) > 1:
        raise UserError(f"several peers match: {', '.join(found)}", key="PEER", value=word, hint="write the whole name")
    if not found and not re.fullmatch("[a-z0-9-]+-[a-z2-7]{8}", word):
        raise UserError("no such peer", key="PEER", value=word, hint="see `shoal peers`")
    return found[0] if found else word


def _row(seen: MemberView) -> tuple[str, str, str, str, str, str]:
    doing = {"guest": "downloading to join", "relay": "forwarding"}.get(seen.part) or _doing(seen.doing)
    away = "" if seen.round_trip_s is None else f"{1000 * seen.round_trip_s:.3g} ms"
    away += f" through {seen.through}" if seen.through else ""
    rates = [f"{size(round(rate))}/s" for rate in (seen.sent_bytes_per_s, seen.received_bytes_per_s)]
    return seen.peer, doing, _speed(seen.doing), away.strip(), rates[0], rates[1]


def _doing(said: Mapping[str, Any]) -> str:
    """A peer's self-reported state, truncated because it is untrusted."""
    doing, step, steps = (str(said.get(key, ""))[:12] for key in ("doing", "step", "steps"))
    return " ".join(filter(None, (doing, step and f"step {step}/{steps}"))) or "connected"


def _speed(said: Mapping[str, Any]) -> str:
    speed = said.get("tokens_per_s")
    return f"{count(speed)} tokens/s" if isinstance(speed, int | float) else ""


def invitation_json(invitation: Invitation) -> dict[str, Any]:
    return {"invitation": str(invitation), "name": invitation.admits.name, "expires": invitation.admits.expires}


def invitation_text(invitation: Invitation, seconds: float) -> str:
    """The invitation with its validity and the command that revokes it."""
    unit, length = ("hour", 3600) if seconds >= 3600 else ("minute", 60)
    amount = f"{round(seconds / length, 2):g}"
    within = f"{amount} {unit}{'s' * (amount != '1')}"
    name = invitation.admits.name
    until = f"others can join with this command for {within}; revoke it with `shoal invite --revoke {name}`"
    return f"{until}\n\n  shoal join {invitation}\n"


def public_address_text(invitation: Invitation, way: str) -> str:
    """The updated invitation, once this machine has learnt its public address."""
    return f"this machine is now reachable at {way}; from other networks, use this\n\n  shoal join {invitation}\n"


def more_members_text(invitation: Invitation) -> str:
    """The updated invitation, once other members can admit new ones."""
    others = len(invitation.contacts) - 1
    leads = f"this invitation also lists {plural(others, 'other member')}, so it works after this machine leaves"
    return f"{leads}\n\n  shoal join {invitation}\n"
