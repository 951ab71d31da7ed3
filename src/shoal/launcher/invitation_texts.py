"""How an invitation is shown to people and to programs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from shoal.utils.text import plural

if TYPE_CHECKING:
    from shoal.club.reachability import Access
    from shoal.transport.peering.invitation import Invitation

_REMEDY = (
    "for friends elsewhere, host with `--relay public` (the relays of iroh's makers), or let one of them join with a"
    " forwarded --port and --address"
)
_ACCESS = {
    "address": "other networks can reach this machine at {}, if no firewall blocks that UDP port",
    "relay": "other networks can reach this machine through the relay {}",
    "member": "other networks can reach this run through {}, if its UDP port is open",
    "ipv6": f"other networks can reach this machine only over IPv6, which most routers block; {_REMEDY}",
    "local": f"other networks cannot reach this machine: its router has opened no port so far; {_REMEDY}",
}


def invitation_json(invitation: Invitation, access: Access, needs: str) -> dict[str, Any]:
    admits = invitation.admits
    fields = {"invitation": str(invitation), "name": admits.name, "expires": admits.expires, "access": access.kind}
    return fields | {"needs": needs} if needs else fields


def access_text(access: Access) -> str:
    """Whether and how an invitation works from other networks."""
    return _ACCESS[access.kind].format(access.where)


def offer_text(invitation: Invitation, seconds: float, access: Access, needs: str) -> str:
    """A new invitation with all that is said about it."""
    return f"{invitation_text(invitation, seconds)}\n{conditions_text(access, needs)}"


def conditions_text(access: Access, needs: str) -> str:
    """The lines below an invitation: from where it works, and for which machines."""
    return "\n".join(filter(None, [access_text(access), needs]))


def reply_text(reply: Invitation, seconds: float) -> str:
    """Asks a joining user to let a member dial this machine."""
    request = f"send this to the host, to type in a second terminal within {seconds / 60:g} minutes"
    return f"no member answers, but they can dial this machine; {request}\n\n  shoal join {reply}\n"


def invitation_text(invitation: Invitation, seconds: float) -> str:
    """The invitation with its validity and the command that revokes it."""
    unit, length = ("hour", 3600) if seconds >= 3600 else ("minute", 60)
    amount = f"{round(seconds / length, 2):g}"
    within = f"{amount} {unit}{'s' * (amount != '1')}"
    name = invitation.admits.name
    offer = f"any number of machines can join with this command for {within}"
    return f"{offer}; revoke it with `shoal invite --revoke {name}`\n\n  shoal join {invitation}\n"


def public_address_text(invitation: Invitation, way: str) -> str:
    """The updated invitation, once this machine has learnt its public address."""
    return f"this machine is now reachable at {way}; from other networks, use this\n\n  shoal join {invitation}\n"


def more_members_text(invitation: Invitation) -> str:
    """The updated invitation, once other members can admit new ones."""
    others = len(invitation.contacts) - 1
    leads = f"this invitation also lists {plural(others, 'other member')}, so it works after this machine leaves"
    return f"{leads}\n\n  shoal join {invitation}\n"
