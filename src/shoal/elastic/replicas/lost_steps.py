"""Keeps a member from dropping steps without a word.

Each member stores the `Furthest` step that it has heard of. Members whose state is clearly behind it wait for one of
its holders, and then say how far they go back. The first whose time is up records that, and asks for a new epoch.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from functools import reduce
from operator import or_

from pydantic import TypeAdapter

from shoal.core.world import Peer
from shoal.elastic.decision import Decision
from shoal.elastic.layout import MemberContext
from shoal.elastic.replicas.assignment import Assignment
from shoal.elastic.replicas.member_state import FEW_STEPS, Discarded, MemberState
from shoal.elastic.reports import Reports
from shoal.runtime.loop.attendance import Furthest
from shoal.shared_scripts.jobs import is_shared
from shoal.utils.files import write_whole
from shoal.utils.text import names, plural, roughly

WAIT_SHARE = 0.25
LONGEST_WAIT_S = 600.0
"""Members wait for this share of the time in which they would repeat the steps, but for at most these seconds. A wait
of less than ``run.peer_deadline`` is left out."""
GOES_BACK = "training goes back"
DISCARDED = "are discarded"
_RECORDS = TypeAdapter(Furthest)


class LostSteps:
    """One replica's record of the furthest step, its wait for that step, and its notes about steps that are lost."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._world = member.world
        self._history = member.history
        folder = member.run_options.folder
        self._is_hosted = member.run_options.local_workers is not None
        self._file = folder.furthest if folder is not None and self._is_hosted else None
        """A member that only follows the others writes no checkpoint, so the record has a file of its own."""
        self._active: tuple[Peer, ...] = ()
        self._awaited: list[Peer] = []
        self._deadline: float | None = None
        self._has_gone_back = False
        """Whether the user has been told that this member trains behind the furthest step."""
        self._announced = set[Discarded]()
        if self._file is not None and member.run_options.resume:
            with suppress(OSError, ValueError):
                self._history.attendance.add_furthest(_RECORDS.validate_json(self._file.read_bytes()))
        self._reached = self._furthest.step if self._world.me in self._furthest.holders else 0
        """The step that its model had reached before a crash, until it trains again. Its checkpoint may be older."""

    @property
    def _furthest(self) -> Furthest:
        return self._history.attendance.furthest

    @property
    def may_wait(self) -> bool:
        """Whether this member has heard of a later step than its own, so that its speed decides for how long."""
        return self._furthest.step > self._history.done + FEW_STEPS and not self._furthest.is_given_up

    def record_step(self, step: int, holders: Iterable[Peer] | None = None) -> None:
        """Record that `holders` have done `step` steps; by default, the members that take steps in this epoch."""
        holders = tuple(sorted(self._active if holders is None else holders))
        self._record(Furthest(generation=self._furthest.generation, step=step, holders=holders))

    def _record(self, furthest: Furthest) -> None:
        self._history.attendance.add_furthest(furthest)
        if self._file is not None:
            with suppress(OSError):  # on a full disk, only a later start lacks it
                write_whole(self._file, _RECORDS.dump_json(self._furthest))

    def reviewed(self, reports: Reports[MemberState], decision: Decision[Assignment]) -> Decision[Assignment]:
        """`decision`, with members lacking if those present should wait for a later step. All members agree on that."""
        furthest = reduce(or_, (report.progress.attendance.furthest for report in reports.values()))
        self._record(furthest)
        self._awaited = [peer for peer in furthest.holders if peer not in reports]
        is_timed = any(report.compute.speed for report in reports.values())
        if not (is_timed and (wait_s := self._wait_s(furthest, decision))):
            self._deadline = None
            return decision
        now = self._world.now()
        self._deadline = min(self._deadline or now + wait_s, now + wait_s)
        problem = f"the model of step {furthest.step} is with {names(self._awaited)}"
        outlook = f"after at most {roughly(self._deadline - now)}, training goes on from step {decision.step}"
        return replace(decision, lacking=f"{problem}; {outlook}")

    def _wait_s(self, furthest: Furthest, decision: Decision[Assignment]) -> float:
        job = self._member.job
        is_training = not (decision.lacking or decision.is_complete or decision.ended_by)
        can_wait = self._is_hosted and not is_shared(job)  # a script that is alone does not wait for its worker
        if decision.order is None or furthest.is_given_up or not (is_training and can_wait and self._awaited):
            return 0.0
        choice = decision.order.choice
        turns = (min(furthest.step, job.run.steps) - decision.step) / choice.stride
        seconds = min(LONGEST_WAIT_S, WAIT_SHARE * turns * choice.step_s)
        return seconds if turns > FEW_STEPS and seconds >= job.run.peer_deadline else 0.0

    def poll(self) -> None:
        """End the wait once its time is up, or nobody whom it is for can return."""
        if self._deadline is None:
            return
        if self._world.now() >= self._deadline or all(map(self._member.run_options.is_expelled, self._awaited)):
            self._deadline = None
            self._record(replace(self._furthest, is_given_up=True))
            self._member.monitor.renew("the furthest step has not come")

    def begin(self, decision: Decision[Assignment], discarded: Iterable[Discarded]) -> None:
        """Tell the user what is lost by carrying out `decision`."""
        self._active = decision.active
        for side in discarded:
            if side not in self._announced:
                self._announced.add(side)
                work = f"the {side.samples:,} samples that {names(side.members)} trained on apart from the others"
                step = max(side.step, self._reached) if self._world.me in side.members else side.step
                self._member.note(f"{work}, up to step {step}, {DISCARDED}", decision.step)
        if self._world.me in decision.active:
            self._reached = 0
        furthest = self._furthest
        if decision.step >= furthest.step or self._world.me not in decision.active:
            self._has_gone_back = False
        elif not (self._has_gone_back and furthest.is_given_up) and not (decision.lacking or decision.is_complete):
            self._has_gone_back = True
            self._record(replace(furthest, is_given_up=True))
            extent = f"{plural(furthest.step - decision.step, 'step')}, to step {decision.step}"
            place = f"is with {names(self._awaited)}" if self._awaited else "was not kept"
            self._member.note(f"{GOES_BACK} {extent}: the model of step {furthest.step} {place}", decision.step)
