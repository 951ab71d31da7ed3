"""Replicas whose steps their users' scripts compute; see `shoal.shared_scripts`."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from shoal.elastic.layout import MemberContext
from shoal.elastic.notices import LeaderNotice
from shoal.elastic.participant import Participant
from shoal.elastic.replicas.layout import ReplicaLayout
from shoal.elastic.replicas.member_state import MemberState
from shoal.elastic.reports import MemberReport
from shoal.runtime.step.setup import Parts
from shoal.shared_scripts.script import Script

LATE = "this member's script keeps the others waiting"
JUMP = 2.0
"""If a script's speed differs by this factor from its earlier timings, those are forgotten."""


class ScriptLayout(ReplicaLayout):
    """It meets other members with the step and the weights that `script` has reached, and follows its speed."""

    def __init__(self, member: MemberContext, script: Script) -> None:
        super().__init__(member)
        self._script = script
        script.on_overdue = partial(self._monitor.renew, LATE)
        self._was_late = False
        self._owes_speed = False
        """Whether the others have yet to hear the script's speed, because it was unknown or the script was late."""
        self._followed_step: int | None = None
        """The steps that the others have done, while this member is on standby."""

    async def prepare(self, *, measures: bool) -> None:
        await super().prepare(measures=measures)
        if not (self._history.done or self._script.step):
            await self._recovery.keep_initial(self._participant(None))

    async def report(self, last: Parts | None, common: MemberReport[Any]) -> MemberReport[MemberState]:
        self._followed_step = None
        self._script.relay.deliver()
        if len(self._world.peers) > 1 and not self._lineage.is_new:
            (block,) = self._participant(last).blocks
            self._history.move_to(await self._script.recall(self._history.done, block))
        self._follow_speed()
        self._owes_speed = len(self._world.peers) > 1 and not self._is_timed
        report = await super().report(last, common)
        return replace(report, compute=replace(report.compute, exchange_s=self._script.exchange_s()))

    def poll(self) -> None:
        script = self._script
        script.collect()
        has_jumped = self._follow_speed()
        if script.is_late and not self._was_late:
            self._monitor.renew(LATE)
        elif self._owes_speed and self._is_timed:
            self._owes_speed = False
            self._monitor.renew("this member's speed is known")
        elif has_jumped:
            self._monitor.judge_own_speed(self._followed_step or self._history.done)
        self._was_late = script.is_late
        if self._followed_step is not None:
            script.time_again(self._followed_step, is_on_standby=True)

    async def follow(self, last: Parts | None, notice: LeaderNotice) -> None:
        if notice.report is not None and (fields := notice.report.step_fields) is not None:
            self._followed_step = fields["step"]
            self._monitor.judge_own_speed(fields["step"])
        await super().follow(last, notice)

    async def _measure(self, participant: Participant, *, waiting: int) -> None:
        """A script is timed only by its steps."""

    def _stand_by(self, step: int) -> None:
        self._followed_step = step
        super()._stand_by(step)

    @property
    def _is_timed(self) -> bool:
        script = self._script
        return script.row_s() > 0 and not (script.is_late or script.is_overdue)

    def _follow_speed(self) -> bool:
        """Whether the script's time has jumped. It is the shorter of two steps', so that is no single delay."""
        speed = self._monitor.speed
        row_s = self._script.row_s()
        if 1 / JUMP < row_s * speed.samples_per_s < JUMP:
            return False
        speed.forget()
        speed.record(1, row_s)
        return True
