"""Several devices that are one worker to everybody outside.

What leaves a team, or comes to it, is carried by one of its members, who shares it with the others. They take turns
over its parts, which may be blocks or messages, so that every device's way out is used.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Generic, TypeVar

MemberT = TypeVar("MemberT")


class Team(Generic[MemberT]):
    """Args:
    members: what they are called, in one order at all of them.
    me: which of them this device is.
    """

    def __init__(self, members: Sequence[MemberT], me: MemberT) -> None:
        self.members, self.me = tuple(members), me

    @property
    def leads(self) -> bool:
        """Does this device speak for the team?"""
        return self.me == self.members[0]

    def carrier(self, part: int) -> MemberT:
        """Whose turn it is with the part of this number."""
        return self.members[part % len(self.members)]

    def carries(self, part: int) -> bool:
        """Is it this device's turn?"""
        return self.carrier(part) == self.me
