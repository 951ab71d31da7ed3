"""How an invitation is shown to people and to programs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from shoal.utils.text import plural

if TYPE_CHECKING:
    from shoal.transport.peering.invitation import Invitation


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
