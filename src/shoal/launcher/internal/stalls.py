"""Says whom a member of an elastic run waits for and why, from its status and that of its peers."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.roster.credentials import MemberView, View
from shoal.utils.text import names, size

ACTIVITIES = {
    "load": "loading the model",
    "evaluate": "evaluating",
    "reward": "waiting for a reward function",
    "mean": "evaluating",
    "sample": "generating text",
    "plan": "planning",
    "checkpoint": "saving a checkpoint",
    "replica": "saving a checkpoint",
    "digest": "saving a checkpoint",
}
"""The labels of computations that are not part of a training step."""
TRANSFER_BYTES_PER_S = 10e3
"""Less traffic than this is only heartbeats and status."""


def stall_cause(view: View, contacts: Sequence[str]) -> str:
    """What keeps the worker of `view` from training; empty if nothing does, or nothing is known.

    Args:
        contacts: the other members that this machine has ever known.
    """
    members = {other.peer: other for other in view.others if other.part == "member"}
    admitted = [other for other in members.values() if not other.doing.get("newcomer")]
    if view.doing.get("newcomer") and not admitted:
        return f"no member answers: dialling {names(contacts)}"
    if "computing" in view.doing:
        return ACTIVITIES.get(view.doing["computing"], "")
    if view.doing.get("newcomer"):
        return f"waiting to be admitted by {admitted[0].peer}{_reason(admitted[0], view)}"
    awaited = members.get(view.doing.get("awaits", ""))
    if awaited is None or view.doing.get("doing") in ("spare", "standby"):
        return ""
    return f"waiting for {awaited.peer}{_reason(awaited, view)}"


def _reason(awaited: MemberView, view: View) -> str:
    """A peer's status is untrusted, so none of its text is shown."""
    if "computing" in awaited.doing:
        return f", which is {ACTIVITIES.get(str(awaited.doing['computing']), 'computing')}"
    if "download" in awaited.doing and not awaited.doing.get("prefetching"):
        return ", which is downloading its layers"
    if awaited.received_bytes_per_s > max(awaited.sent_bytes_per_s, TRANSFER_BYTES_PER_S):
        return f", which is sending at {size(round(awaited.received_bytes_per_s))}/s"
    if awaited.sent_bytes_per_s > TRANSFER_BYTES_PER_S:
        return f", which is receiving at {size(round(awaited.sent_bytes_per_s))}/s"
    for other in view.others:
        if other.peer == awaited.doing.get("awaits"):
            return f", which is waiting for {other.peer}"
    if awaited.doing.get("doing") == "joining":
        return ", which is joining"
    return ""
