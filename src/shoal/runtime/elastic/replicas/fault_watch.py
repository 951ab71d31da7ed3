"""One member's part in setting faulty members aside; `shoal.runtime.elastic.replicas.faulty` has the rules."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.core.world import Peer, Work
from shoal.mixing.agreed import AGREED
from shoal.mixing.capabilities import Rounds, rounds_of
from shoal.runtime.elastic.layout import MemberContext
from shoal.runtime.elastic.participant import Participant
from shoal.runtime.elastic.replicas.faulty import faulty_members
from shoal.runtime.elastic.replicas.member_state import MemberState
from shoal.runtime.elastic.reports import Faults, Reports
from shoal.utils.text import names


class FaultWatch:
    """Reports the members that this one suspects, and sets this member aside if it is found faulty. It lasts over all
    epochs."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._rounds: Rounds | None = None
        """The algorithm of the current epoch, if this member streams deltas in it."""
        self._is_set_aside = False
        self._silent_until = 0
        """The step before which this member asks for no further epoch. If the other judges disagree, it asks again only
        when twice the steps are done."""

    def report(self) -> Faults:
        if self._rounds is None or not self._rounds.bounds.is_judge:
            return Faults(is_set_aside=self._is_set_aside)
        return Faults(is_judge=True, suspects=self._rounds.bounds.suspects, is_set_aside=self._is_set_aside)

    async def decided(self, participant: Participant, reports: Reports[MemberState]) -> None:
        """Act on the verdict in `reports`. A faulty member drops its own progress, so that it keeps and saves only
        sound weights."""
        world = self._member.world
        faulty = faulty_members(reports)
        if {*faulty} - {peer for peer, report in reports.items() if report.faults.is_set_aside}:
            self._silent_until = 0
        if world.me not in faulty or self._is_set_aside:
            return

        def return_to_agreed_weights() -> None:
            for block in participant.blocks:
                block.step(block.mixing_state.get(AGREED), 0.0)

        touched = 2.0 * sum(block.nbytes for block in participant.blocks)
        await world.run(return_to_agreed_weights, Work("copy", touched_bytes=touched, lane="update"))
        self._is_set_aside = True

    def begin(self, participant: Participant | None, seniority: Sequence[Peer] = ()) -> None:
        """Start watching an epoch. `participant` is None if this member takes no steps in it."""
        self._rounds = None if participant is None else rounds_of(participant.mixing)
        if self._rounds is not None:
            self._rounds.bounds.seniority = seniority

    def before_step(self) -> None:
        """A judge asks for an epoch once a fault persists."""
        done = self._member.history.done
        if self._rounds is None or not self._rounds.bounds.is_judge or done < self._silent_until:
            return
        if faulty := self._rounds.bounds.faulty:
            self._silent_until = 2 * done
            self._member.monitor.renew(f"the deltas or updates of {names(faulty)} keep exceeding their bounds")
