"""Open runs in words: who is there, how far away, how fast and doing what; and how friends come. Loads no torch."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from shoal.errors import UserError
from shoal.runtime.launch.credentials import Seen, View
from shoal.transport.peering.invitation import Invitation
from shoal.utils.text import aligned, count, size


def peer_lines(views: Sequence[View]) -> list[str]:
    """Args: views: of the workers of this machine."""
    mine = {view.me for view in views}
    others = {seen.peer: seen for view in views for seen in view.others if seen.peer not in mine}
    rows = [("peer", "doing", "speed", "away", "sent to it", "received")]
    rows += [(view.me, _doing(view.doing), _speed(view.doing), "here", "", "") for view in views]
    rows += [_row(others[peer]) for peer in sorted(others, key=lambda peer: (others[peer].part != "member", peer))]
    said = {view.me: view.doing for view in views} | {peer: seen.doing for peer, seen in others.items()}
    layers = [re.sub(r"[^\w.,* -]", "", str(said.get(row[0], {}).get("holds", "")))[:100] for row in rows[1:]]
    return aligned([(*row, held) for row, held in zip(rows, ["layers", *layers], strict=True)] if any(layers) else rows)


def peer_called(word: str, there: Collection[str]) -> str:
    """The peer that a person means: one of those who are `there`, by its name or by what comes before the key; or
    anybody, by the whole name.

    Raises:
        UserError: nobody, or several.
    """
    found = [word] if word in there else [peer for peer in sorted(there) if peer.rpartition("-")[0] == word]
    if len(found) > 1:
        raise UserError(
            f"several are called so: {', '.join(found)}", key="PEER", value=word, hint="write the whole name"
        )
    if not found and not re.fullmatch("[a-z0-9-]+-[a-z2-7]{8}", word):
        raise UserError("nobody here is called so", key="PEER", value=word, hint="`shoal peers` has their names")
    return found[0] if found else word


def _row(seen: Seen) -> tuple[str, str, str, str, str, str]:
    doing = {"guest": "taking what it needs to join", "relay": "forwarding"}.get(seen.part) or _doing(seen.doing)
    away = "" if seen.round_trip_s is None else f"{1000 * seen.round_trip_s:.3g} ms"
    away += f" through {seen.through}" if seen.through else ""
    rates = [f"{size(round(rate))}/s" for rate in (seen.sent_bytes_per_s, seen.received_bytes_per_s)]
    return seen.peer, doing, _speed(seen.doing), away.strip(), rates[0], rates[1]


def _doing(said: Mapping[str, Any]) -> str:
    """What a peer says of itself; it may say anything."""
    doing, step, steps = (str(said.get(key, ""))[:12] for key in ("doing", "step", "steps"))
    return " ".join(filter(None, (doing, step and f"step {step}/{steps}"))) or "connected"


def _speed(said: Mapping[str, Any]) -> str:
    speed = said.get("tokens_per_s")
    return f"{count(speed)} tokens/s" if isinstance(speed, int | float) else ""


def told(invitation: Invitation) -> dict[str, Any]:
    """`invitation` for scripts."""
    return {"invitation": str(invitation), "name": invitation.admits.name, "expires": invitation.admits.expires}


def invitation_text(invitation: Invitation, seconds: float) -> str:
    """What a person passes on to a friend."""
    hours = seconds / 3600
    within = f"{hours:.3g} hours" if hours >= 1 else f"{seconds / 60:.3g} minutes"
    name = invitation.admits.name
    until = f"within {within} friends join with this line; `shoal invite --revoke {name}` ends that"
    return f"{until}\n\n  shoal join {invitation}\n"


def farther_text(invitation: Invitation, way: str) -> str:
    """The same invitation, when this machine has found out how it is reached from other networks."""
    return f"this machine is now known at {way}; send distant friends this line instead\n\n  shoal join {invitation}\n"


def wider_text(invitation: Invitation) -> str:
    """The same invitation, when others have come who can let friends in."""
    others = len(invitation.contacts) - 1
    leads = f"this line leads to {others} other{'s' * (others > 1)}, too, so it holds on when this machine has gone"
    return f"{leads}\n\n  shoal join {invitation}\n"
