"""A group of devices that acts as one worker towards the others.

One member carries each part (a bucket or a message) into or out of the group, and shares it with the rest. Parts are
assigned round-robin, so that every device's external link is used.
"""

from __future__ import annotations

from collections.abc import Sequence


class Team[MemberT]:
    """A group of devices that acts as one worker.

    Args:
        members: their names, in the same order on all of them.
        me: this device's name.
    """

    def __init__(self, members: Sequence[MemberT], me: MemberT) -> None:
        self.members, self.me = tuple(members), me

    @property
    def leads(self) -> bool:
        """Whether this device represents the group."""
        return self.me == self.members[0]

    def carrier(self, part: int) -> MemberT:
        """The member that carries part number `part`."""
        return self.members[part % len(self.members)]

    def carries(self, part: int) -> bool:
        """Whether this device carries it."""
        return self.carrier(part) == self.me
