"""One member's part in dealing with faulty members. `faulty.py` and `doubts.py` have the rules."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from shoal.core.world import Peer, Work
from shoal.elastic.layout import MemberContext
from shoal.elastic.participant import Participant
from shoal.elastic.replicas.faulty import faulty_members
from shoal.elastic.replicas.member_state import MemberState
from shoal.elastic.replicas.tuning import is_adaptive
from shoal.elastic.reports import Faults, Reports
from shoal.mixing.capabilities import Rounds, rounds_of
from shoal.mixing.deltas.agreed import AGREED
from shoal.mixing.deltas.suspicion import Suspicion
from shoal.utils.text import names

HIGHEST_LOSS = 1e30
"""Stands for one that is not finite."""


class FaultWatch:
    """Reports the members that this one suspects, and sets this member aside if it is found faulty. It lasts over all
    epochs."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._rounds: Rounds | None = None
        """The algorithm of the current epoch, if this member streams deltas in it."""
        self._suspicion: Suspicion | None = None
        """That of the last epoch with deltas, unless this member has stood by since."""
        self._has_strayed = False
        self._silent_until = 0
        """The step before which this member asks for no further epoch. If the other judges disagree, it asks again only
        when twice the steps are done."""

    def report(self, participant: Participant) -> Faults:
        is_set_aside = self._member.history.is_faulty
        faults = Faults(is_set_aside=is_set_aside, has_strayed=self._has_strayed, loss=self._loss(participant))
        if self._suspicion is None:
            return faults
        faults = replace(faults, has_streamed=True, doubted=self._suspicion.doubted)
        if self._rounds is None or not self._rounds.bounds.is_judge:
            return faults
        return replace(faults, is_judge=True, suspects=self._suspicion.suspects)

    def _loss(self, participant: Participant) -> float | None:
        """None if the job cannot stream deltas, or has an objective such as rewards, which says nothing of a model."""
        loaded = participant.parts.loaded
        loss = self._member.history.interval.recent_loss
        if loss is None or loaded is None or loaded.task.objective or not is_adaptive(self._member.job):
            return None
        return float(f"{loss:.3g}") if math.isfinite(loss) else HIGHEST_LOSS

    async def decided(self, participant: Participant, reports: Reports[MemberState]) -> None:
        """Act on the verdict in `reports`. A faulty member drops its own progress, so that it keeps and saves only
        sound weights."""
        world = self._member.world
        self._has_strayed = reports[world.me].faults.has_strayed
        faulty = faulty_members(reports)
        if self._suspicion is not None:
            for peer in faulty:  # it remembers the verdict itself, until it is restarted
                self._suspicion.pardon(peer)
        if {*faulty} - {peer for peer, report in reports.items() if report.faults.is_set_aside}:
            self._silent_until = 0
        if world.me not in faulty or self._member.history.is_faulty:
            return

        def return_to_agreed_weights() -> None:
            for block in participant.blocks:
                block.step(block.mixing_state.get(AGREED), 0.0)

        touched = 2.0 * sum(block.nbytes for block in participant.blocks)
        await world.run(return_to_agreed_weights, Work("copy", touched_bytes=touched, lane="update"))
        self._member.history.record_fault()

    def begin(self, participant: Participant | None, seniority: Sequence[Peer] = ()) -> None:
        """Start watching an epoch. `participant` is None if this member takes no steps in it."""
        self._rounds = None if participant is None else rounds_of(participant.mixing)
        if participant is None or self._has_strayed:  # its last steps are not those of the model that it will have
            self._member.history.interval.forget_recent_loss()
            self._suspicion = None
        if participant is not None:
            self._has_strayed = False
        if self._rounds is None:
            return
        bounds = self._rounds.bounds
        bounds.seniority = seniority
        if self._suspicion is not None:
            bounds.suspicion.inherit(self._suspicion)
        self._suspicion = bounds.suspicion

    def before_step(self) -> None:
        """A judge asks for an epoch once a fault persists."""
        done = self._member.history.done
        if self._rounds is None or not self._rounds.bounds.is_judge or done < self._silent_until:
            return
        if faulty := self._rounds.bounds.suspicion.faulty:
            self._silent_until = 2 * done
            self._member.monitor.renew(f"the deltas, updates or losses of {names(faulty)} are far from the others'")
