"""Makes the replicas' states fit each other after a membership change, as their `Assignment` prescribes.

If the next step needs every member, all wait for the transfers. With local steps the others train on until their next
exchange, so a joiner starts at the step that they have reached: each of its senders tells it how far they have come,
and it announces its first step to all members.

**Failure during a step.** No bucket is updated before the `Gate` has checked the gradients of all buckets. After that
check the step needs no more communication: the remaining buckets are updated, and the step counts. Before it nothing
has changed: the gradients are discarded, and the step's samples are drawn again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from shoal.core.decisions import read, to_payload
from shoal.core.world import Message, Payload, Peer, Tag, Task, World
from shoal.elastic.layout import MemberContext
from shoal.elastic.participant import Participant
from shoal.elastic.replicas.agreed_weights import begin_agreed_weights, return_to_common_round
from shoal.elastic.replicas.assignment import CATCH_UP_SHARE, Assignment
from shoal.elastic.replicas.bases import repair_steps
from shoal.elastic.replicas.catch_up import CatchUp
from shoal.elastic.replicas.final_model import FinalModel
from shoal.elastic.replicas.lineage import Lineage
from shoal.elastic.replicas.member_state import MemberState, RecoveryPlan
from shoal.elastic.replicas.pending_transfers import PendingTransfers
from shoal.elastic.replicas.replica_transfer import STATE_VECTORS, ReplicaTransfer
from shoal.elastic.replicas.tuning import is_adaptive
from shoal.elastic.reports import UNMEASURED_LINK, MemberLinks
from shoal.elastic.transfers import quickest
from shoal.mixing import mixing_of
from shoal.runtime.hooks.lora_phases import phases_of
from shoal.runtime.step.state_transfer import ProgressText, TransferProgress

WHERE = "where"
BEGINS = "begins"
"""The kinds of the messages with a sender's current step, and with a joiner's first step."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Transition:
    """The assignment and the state transfers that take the members to the first step of an epoch.

    Args:
        step: as in `Decision`.
        states: the reported states of the members in `Assignment.continuing`.
        links: the reported links of all members.
    """

    step: int
    assignment: Assignment
    states: Mapping[Peer, MemberState]
    links: Mapping[Peer, MemberLinks]
    plan: RecoveryPlan

    @property
    def is_local(self) -> bool:
        """`MemberState.local` of the lineage that begins."""
        return bool(self.assignment.choice.period or self.assignment.get_weights)

    @property
    def repaired_at(self) -> int:
        """The step at which agreed weights that were set back are about as recent as usual."""
        admission = self.assignment.admission
        choice = self.assignment.choice
        lag = self.step - admission.base_step if admission.promoted else max(each.lag for each in self.states.values())
        return self.step + repair_steps(lag, choice.period) + choice.overlap if choice.period and lag > 0 else 0

    def handover_s(self, sizes: Sequence[int]) -> tuple[float, float]:
        """The expected time until a member without the model has weights, and then until it has what those lack.
        `sizes` are the bytes of the buckets."""
        admission = self.assignment.admission
        choice = self.assignment.choice
        step_s = choice.step_s / choice.stride
        moving_s = sum(
            STATE_VECTORS * sizes[move.block] / self.links[sender].near.get(move.to, UNMEASURED_LINK)[1]
            for move in self.plan.transfers
            for sender in move.senders
            if move.block is not None and sender != move.to
        )
        if moving_s or admission.promoted or not admission.catching_up:
            return moving_s, step_s * max(0, self.repaired_at - self.step)
        age = self.step - admission.snapshot_step if admission.receivers else 0
        sending_s = admission.receiving_s / (1 - CATCH_UP_SHARE if choice.period else 1)
        sending_s += step_s * ((admission.retry_at or self.step) - self.step)
        return sending_s, step_s * repair_steps(age + sending_s / step_s, admission.period)


class Recovery:
    """Carries out one member's part of each epoch's `Transition`.

    Args:
        adaptive: the run chooses its own synchronisation.
        save: writes a checkpoint without the other members.
    """

    def __init__(
        self, member: MemberContext, lineage: Lineage, *, adaptive: bool, save: Callable[[Participant], Awaitable[None]]
    ) -> None:
        self._save = save
        self._last_holder = member.last_holder
        self._lone: Participant | None = None
        """This member in the present epoch, if no other takes steps."""
        self._transition: Transition | None = None
        """That of this epoch, until all members that take steps have the whole model."""
        self._member = member
        self._world = member.world
        self._lineage = lineage
        self._adaptive = adaptive
        self._folder = member.run_options.folder and member.run_options.folder.root
        self._catch_up = CatchUp(member.world, self._folder, member.monitor.renew)
        self._final_model = FinalModel(self._folder)
        self._retry_at: int | None = None
        """The step at which to ask for an epoch that can take a snapshot; see `Admission.retry_at`."""
        self._pending = PendingTransfers(member.world)
        self.world = self._pending.world
        """The world of all members. Its deadlines allow for members that are still receiving their state."""
        self._receivers: Mapping[Peer, Task[None]] = {}
        """Other member → a task that ends when it has its state."""
        self._step = 0
        """The step in progress."""
        self._needs_all_at = 0
        """The first step that waits for pending transfers."""
        self._training_on = False
        """Whether this member trains while transfers are pending, so that the user need not hear of them."""

    def completed(self, state: MemberState) -> MemberState:
        """`state`, completed with this member's bases and snapshot."""
        return self._catch_up.completed(state)

    async def keep_initial(self, participant: Participant) -> None:
        """As `CatchUp.keep_initial`."""
        await self._catch_up.keep_initial(participant)

    def stop(self) -> None:
        """Cancel the background transfers, at the end of an epoch."""
        self._catch_up.stop()
        self._training_on = False

    def progress(self, subject: str) -> ProgressText:
        """Shows a transfer of `subject` that the user waits for."""
        return ProgressText(self._world, subject, self._show_wait)

    def _show_wait(self, text: str) -> None:
        if not self._training_on:
            self._member.show_wait(text, self._step)

    def catch_up(self, participant: Participant, transition: Transition) -> None:
        """Begin to receive the model in the background, if it is this member's turn."""
        admission = transition.assignment.admission
        me = self._world.me
        self._step = transition.step
        if me in admission.receivers:
            senders = quickest([*transition.assignment.choice.shares], me, transition.links)
            self._catch_up.receive(participant, admission, senders, self.progress("the model"))
        else:
            self._show_wait("waiting for its turn to receive the model")

    async def take_state(self, world: World, participant: Participant, transition: Transition) -> None:
        """Make this member's buckets fit those of the other peers of `world`."""
        assignment = transition.assignment
        admission = assignment.admission
        catch_up = self._catch_up
        self._step = transition.step
        self._retry_at = admission.retry_at
        self._record_holders(participant, transition)
        await self._last_holder.save_if_owed(partial(self._save, participant))
        await catch_up.keep_agreed(participant, admission, assignment.continuing)
        await return_to_common_round(world, participant, assignment)
        begins_deltas = assignment.version is None or bool(admission.promoted)
        if begins_deltas:
            catch_up.alters(self._lineage.state.line)
        if receivers := assignment.get_weights:
            await self._final_model.hand_over(
                world, participant, receivers, transition.links, self.progress("the model")
            )
        async with self._last_holder.sending(partial(self._save, participant)):
            await self._transfer(world, participant, transition)
        for block in participant.blocks:
            if assignment.version is None if self._adaptive else mixing_of(participant.mixing, block).traits.forgets:
                block.mixing_state.clear()
        if transition.is_local and begins_deltas:
            base = catch_up.base(admission)
            await begin_agreed_weights(
                world, participant, transition.states, base, is_promoted=world.me in admission.promoted
            )
        await catch_up.begin(participant, assignment, transition.links, transition.step)

    def _record_holders(self, participant: Participant, transition: Transition) -> None:
        """A member that was promoted holds the whole model only once the set-back is repaired."""
        last_holder = self._last_holder
        assignment = transition.assignment
        holders = {*assignment.continuing} - {
            move.to for move in transition.plan.transfers if move.to not in move.senders
        }
        if transition.repaired_at > transition.step:
            holders = holders - {*last_holder.receivers} or holders
        last_holder.record_roles(holders, {*assignment.choice.shares, *assignment.catching_up} - holders)
        last_holder.expect(*transition.handover_s([block.nbytes for block in participant.blocks]))
        self._transition = transition

    async def _transfer(self, world: World, participant: Participant, transition: Transition) -> None:
        mixing = participant.mixing
        keep_training = mixing.traits.alone or mixing.awaited(transition.step) > transition.step
        compact = _sends_compactly(transition)
        if compact:
            self._lineage.record_rounding(transition.step)
        transfer = ReplicaTransfer(world, participant, transition.states, self._folder, compact=compact)
        monitor = self._member.monitor
        can_measure = monitor.links.measures and not self._world.members.bypassed
        has_choice = self._adaptive and transition.assignment.steps > 0
        show = self.progress("the model")
        began = self._world.now()

        def follow(progress: TransferProgress) -> None:
            show(progress)
            if progress.done:
                self._last_holder.expect((self._world.now() - began) * (progress.moves / progress.done - 1))

        self._receivers = await transfer.run(
            transition.plan.transfers,
            keep_training=keep_training and not self._adaptive,
            on_progress=follow,
            watch=monitor.transfers if can_measure and has_choice else None,
        )
        self._pending.add(self._receivers)

    async def first_step(self, world: World, participant: Participant, transition: Transition) -> int:
        """This worker's first step. The others may have advanced while a joiner waited for the model."""
        job = self._member.job
        mixing = participant.mixing
        since = transition.step
        self._lineage.first_steps = {}
        self._lone = participant if len(world.peers) == 1 else None
        self._catch_up.hold_back(participant, since)
        ahead = mixing.awaited(since)
        if (turns := phases_of(job, self._member.plan, mixing, adaptive=is_adaptive(job))) is not None:
            ahead = min(ahead, turns.next(since))
        # Where no step waits for another member, the rounds for a joiner would pile up without this limit.
        period = getattr(getattr(mixing, "options", None), "period", 1)
        self._needs_all_at = since + period if mixing.traits.alone else ahead
        if ahead == since or not transition.plan.late or not world.numeric:
            return since
        return await _agree_on_first_step(
            world,
            transition.plan,
            self._receivers,
            since=since,
            latest=ahead,
            current_step=lambda: self._step,
            first_steps=self._lineage.first_steps,
        )

    async def before_step(self, t: int) -> None:
        """Wait for members that are still receiving their state, if step `t` needs them."""
        self._step = t
        if self._last_holder.owes_checkpoint and self._lone is not None:
            await self._lone.mixing.settle()
            await self._last_holder.save_if_owed(partial(self._save, self._lone))
        elif self._last_holder.owes_checkpoint:  # `take_state` saves, when nothing is in flight
            self._member.monitor.renew("this member saves before it hands its model over")
        if self._retry_at is not None and t >= self._retry_at:
            self._retry_at = None
            self._member.monitor.renew("a snapshot can be taken for those that wait")
        if self._pending and t >= self._needs_all_at:
            self._training_on = False
            await self._pending.wait()
        self._training_on = True
        if self._transition is not None and t >= self._transition.repaired_at and not self._pending:
            assignment = self._transition.assignment
            self._last_holder.record_roles(assignment.choice.shares.keys(), assignment.catching_up)
            self._transition = None


def _sends_compactly(transition: Transition) -> bool:
    """Whether the members round their optimizers' moments to send fewer bytes to a joiner. They do if their gradients
    are lossy anyway, and if a failure may have left only some of them rounded."""
    if any(state.rounded_at == state.done for state in transition.states.values()):
        return True
    options = transition.assignment.choice.options
    is_lossy = options is not None and options.get("codec", "none") != "none"
    return is_lossy and any(move.whole for move in transition.plan.transfers)


async def _agree_on_first_step(
    world: World,
    recovery: RecoveryPlan,
    receivers: Mapping[Peer, Task[None]],
    *,
    since: int,
    latest: int,
    current_step: Callable[[], int],
    first_steps: dict[Peer, int],
) -> int:
    """This worker's first step, from `since` to `latest`. Only a joiner waits for it.

    Args:
        receivers: other member → a task that ends when it has its state.
        first_steps: gets each joiner's first step as soon as that is known.
    """

    async def send_step(joiner: Peer) -> None:
        await receivers[joiner]
        await world.send(joiner, Tag(WHERE, since), _step_payload(current_step()))

    async def receive_first_step(joiner: Peer) -> None:
        first_steps[joiner] = _step_in(await world.recv(Tag(BEGINS, since), source=joiner))

    for joiner in recovery.late:
        if joiner != world.me:
            world.spawn(receive_first_step(joiner), BEGINS)
        if world.me in _senders_to(joiner, recovery):
            world.spawn(send_step(joiner), WHERE)
    if world.me not in recovery.late:
        return since
    steps = [_step_in(await world.recv(Tag(WHERE, since), source=sender)) for sender in _senders_to(world.me, recovery)]
    first = max(since, min(latest, *steps))
    first_steps[world.me] = first
    for peer in world.peers:
        if peer != world.me:
            world.spawn(world.send(peer, Tag(BEGINS, since), _step_payload(first)), BEGINS)
    return first


def _senders_to(receiver: Peer, recovery: RecoveryPlan) -> list[Peer]:
    return sorted({sender for move in recovery.transfers if move.to == receiver for sender in move.senders})


def _step_payload(step: int) -> Payload:
    return to_payload(torch.tensor([step]))


def _step_in(message: Message) -> int:
    return int(read(message, torch.zeros(1, dtype=torch.int64)))
