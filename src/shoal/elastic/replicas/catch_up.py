"""Carries out an `Admission`: brings members up to date for a run that streams deltas, while the others train.

The members that have the model all take the same snapshot of it, and keep it over any number of epochs while somebody
is receiving it. The optimizer's state is not sent.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from shoal.core.world import Peer, Tag, Task, World
from shoal.elastic.contents import Download
from shoal.elastic.participant import Participant
from shoal.elastic.replicas.admission import Admission
from shoal.elastic.replicas.agreed_weights import undoable_rounds
from shoal.elastic.replicas.assignment import CATCH_UP_SHARE, Assignment
from shoal.elastic.replicas.bases import MOST_PERIODS, Base, Bases, SetBack, repair_steps
from shoal.elastic.replicas.member_state import MemberState
from shoal.elastic.reports import MemberLinks
from shoal.elastic.transfers import fetch, quickest, serve
from shoal.errors import BadMessage
from shoal.mixing.capabilities import rounds_of
from shoal.runtime.step.state_transfer import TransferProgress

SNAPSHOT = "snapshot"


class CatchUp:
    """One member's bases, and its part in sending and receiving snapshots.

    Args:
        folder: where they are kept; see `Spool`.
        renew: as `Monitor.renew`.
    """

    def __init__(self, world: World, folder: Path | None, renew: Callable[[str], None]) -> None:
        self._world = world
        self._renew = renew
        self._bases = Bases(world, folder)
        self._download = Download(folder)
        self._downloading = ""
        """The snapshot of which `_download` has parts."""
        self._tasks: list[Task[None]] = []
        self._agreed_bases: dict[str, int] = {}
        """Base name → step, for this member's agreed weights at its last report and before each round that it could
        undo."""
        self._altered_line = ""
        """A lineage whose agreed weights this member has replaced, so that their version no longer names them."""
        self._period = 1
        """The latest period of streamed deltas that this member has trained with, or was assigned."""
        self._set_back = SetBack()
        self._held_until = 0

    def completed(self, state: MemberState) -> MemberState:
        """This member's report, with its bases."""
        lag = self._set_back.lag(state.done)
        rounds = () if state.line == self._altered_line else range(state.undoable + 1)
        self._agreed_bases = {f"{state.line}/{state.met[0] - k}": state.done - lag - k for k in rounds}
        state = replace(state, bases=self._agreed_bases | self._bases.steps(state.done), lag=lag)
        if self._downloading:
            received = self._download.done / max(1, self._download.total)
            return replace(state, snapshot=self._downloading, received=received)
        return replace(state, snapshot=self._bases.snapshot, received=float(bool(self._bases.snapshot)))

    async def keep_initial(self, participant: Participant) -> None:
        """Before any step: keep the weights, with which an early joiner that has the same needs no snapshot."""
        await self._bases.keep_initial(participant)

    def stop(self) -> None:
        """Cancel the transfers of snapshots, at the end of an epoch."""
        for task in self._tasks:
            task.cancel()
        self._tasks.clear()

    # ------------------------------------------------------------------------------------- the members that take steps

    async def keep_agreed(self, participant: Participant, admission: Admission, continuing: Collection[Peer]) -> None:
        """Before the agreed weights change: keep them if they are the base, or if a member with the same is absent."""
        if not self._agreed_bases or undoable_rounds(self._world, participant) < 0:  # a hand-over has dropped them
            return
        is_base = admission.base in self._agreed_bases
        if is_base or not {peer for _, shares in participant.drawn.shares for peer in shares} <= {*continuing}:
            step = max(self._agreed_bases.values())
            expires = step + MOST_PERIODS * self._period
            await self._bases.keep_agreed(
                participant, [*self._agreed_bases], step=step, expires=expires, is_needed=is_base
            )

    def alters(self, line: str) -> None:
        """Record that the agreed weights of the lineage `line` are about to be replaced."""
        self._altered_line = line

    def base(self, admission: Admission) -> Base | None:
        return self._bases[admission.base] if admission.base else None

    async def begin(
        self, participant: Participant, assignment: Assignment, links: Mapping[Peer, MemberLinks], step: int
    ) -> None:
        """Begin an epoch at `step`, once this member has its state. It sends the snapshot until `stop`, in the part of
        its uplink that deltas leave free."""
        world = self._world
        admission = assignment.admission
        choice = assignment.choice
        self._period = choice.period or admission.period or self._period
        if len(world.peers) > 1:  # otherwise it may only be cut off from its senders
            self._end_download()
        if len(choice.shares) > 1:  # the initial weights serve only a lone member's first partners
            self._bases.drop_initial()
        if not choice.period or {*choice.workers} <= {*admission.promoted}:  # nobody has more than the agreed weights
            self._set_back = SetBack()
            self._held_until = 0
        elif admission.promoted:
            self._set_back = SetBack(step=step, age=max(0, step - admission.base_step), period=choice.period)
            if world.me in admission.promoted or self._held_until > step:
                self._held_until = step + repair_steps(self._set_back.age, choice.period)
        if not admission.receivers:
            self._bases.release_snapshot(step + MOST_PERIODS * self._period)
        elif admission.snapshot:
            self._bases.hold_snapshot()
        else:
            await self._bases.take_snapshot(participant, self._new_name, admission.snapshot_step)
        self._bases.drop_expired(step)
        if served := [peer for peer in admission.receivers if world.me in quickest([*choice.shares], peer, links)]:
            uplink = max(bandwidth for _, bandwidth in links[world.me].near.values())
            self._send(served, (1 - CATCH_UP_SHARE) * uplink / len(served) if choice.period else math.inf)

    def _send(self, receivers: Sequence[Peer], bytes_per_s: float) -> None:
        content = self._bases[self._bases.snapshot].content
        assert content is not None
        for receiver in receivers:
            serving = serve(self._world, content, receiver, tag=self._tag, rate=lambda: bytes_per_s)
            self._tasks.append(self._world.spawn(serving, SNAPSHOT))

    def hold_back(self, participant: Participant, step: int) -> None:
        """Keep a promoted member's deltas and the outer momentum from counting until the set-back is repaired,
        whatever epochs begin."""
        if (rounds := rounds_of(participant.mixing)) is None:
            return
        set_back = self._set_back
        repaired_at = set_back.step + repair_steps(set_back.age, set_back.period)
        rounds.hold_back(math.ceil(max(0, self._held_until - step) / participant.drawn.stride))
        rounds.repair(math.ceil(max(0, repaired_at - step) / participant.drawn.stride))

    # --------------------------------------------------------------------------------------------------- the receivers

    def receive(
        self,
        participant: Participant,
        admission: Admission,
        senders: Sequence[Peer],
        on_progress: Callable[[TransferProgress], None],
    ) -> None:
        """Receive the snapshot in the background, until `stop`, and then ask for a new epoch."""
        name = admission.snapshot or self._new_name
        if name != self._downloading:
            self._download.clear()
        self._downloading = name
        receiving = self._receive(participant, admission.snapshot_step, senders, on_progress)
        self._tasks.append(self._world.spawn(receiving, SNAPSHOT))

    async def _receive(
        self,
        participant: Participant,
        step: int,
        senders: Sequence[Peer],
        on_progress: Callable[[TransferProgress], None],
    ) -> None:
        world = self._world
        await fetch(world, self._download, senders, tag=self._tag, on_progress=on_progress)
        try:
            await self._bases.accept_snapshot(participant, self._downloading, step, self._download.content())
        except (ValueError, RuntimeError) as error:
            self._end_download()
            raise BadMessage(senders[0], self._tag.step, f"{SNAPSHOT}: {error}") from error
        self._end_download()
        self._renew("the model has arrived")

    def _end_download(self) -> None:
        self._download.clear()
        self._downloading = ""

    @property
    def _new_name(self) -> str:
        members = self._world.members
        return f"{members.since}.{members.epoch}.{members.mark}"

    @property
    def _tag(self) -> Tag:
        return Tag(SNAPSHOT, self._world.members.since, (self._world.members.epoch,))
