"""Gives the final model of a run that chooses its own synchronisation to the members that lack it.

Its user waits for this, so only the weights travel, compressed without loss and from all holders at once. They are then
everybody's agreed weights, as at the end of streamed deltas. A run that is resumed with more steps therefore streams
deltas without a transfer, or first takes the optimizer's state from a member that has it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from shoal.core.decisions import LONG_WAIT_S, all_gather
from shoal.core.state.packing import Packed, pack
from shoal.core.world import Peer, Tag, Work, World
from shoal.elastic.contents import Content, Download
from shoal.elastic.participant import Participant
from shoal.elastic.replicas.member_state import MemberState, have_trained_apart, sides_of
from shoal.elastic.reports import MemberLinks, Reports, final_holders
from shoal.elastic.transfers import fetch, quickest, serve
from shoal.errors import BadMessage, UserError
from shoal.runtime.step.state_transfer import TransferProgress, only_tensor

FINAL_MODEL = "final-model"
RECEIVED = "final-model-received"
WEIGHTS = "weights"
COPY = Work("copy", lane="update", slow=True)


def rival_holders(reports: Reports[MemberState]) -> list[Peer]:
    """The members that have finished the run apart from the others, with a model of their own.

    A model that is kept or served may have been exported, so it is never merged with another. The run's result is such
    a model, or one that more members have finished together: that of the host's side, or else of the largest.
    """
    holders = final_holders(reports)
    announced = {peer for peer in holders if reports[peer].progress.is_kept or reports[peer].wishes.serves}
    sizes = {
        peer: len(report.progress.attendance.holders(report.held.done))
        for peer, report in reports.items()
        if report.progress.finished
    }
    most = max((sizes[peer] for peer in announced), default=0)
    larger = {peer for peer, size in sizes.items() if size > most}
    states = {peer: reports[peer].held for peer in reports if peer in holders or peer in larger}
    sides = [*sides_of(states).values()]
    if len(sides) < 2 or not announced:
        return []

    def with_ancestors(side: Mapping[Peer, MemberState]) -> set[Peer]:
        lines = next(iter(side.values())).lines
        return {peer for peer, state in states.items() if state.line in lines}

    def standing(side: Mapping[Peer, MemberState]) -> tuple[bool, bool, int]:
        peers = with_ancestors(side)
        size = max(len(peers), *(sizes[peer] for peer in peers))
        return bool(peers & (announced | larger)), any(states[peer].is_host for peer in peers), size

    result = max(sides, key=standing)
    rivals = {peer for side in sides if side is not result and have_trained_apart(side, result) for peer in side}
    return sorted(rivals)


@dataclass(frozen=True, slots=True)
class _Done:
    """The message by which a member says that it has finished sending or receiving."""


class FinalModel:
    """Sends or receives the final model. A partial download survives the failure of another member.

    Args:
        folder: where the download is kept; see `Spool`.
    """

    def __init__(self, folder: Path | None) -> None:
        self._download = Download(folder)

    async def hand_over(
        self,
        world: World,
        participant: Participant,
        receivers: Collection[Peer],
        links: Mapping[Peer, MemberLinks],
        on_progress: Callable[[TransferProgress], None],
    ) -> None:
        """Copy the final model to the `receivers` from the other peers of `world`. All peers call this."""
        tag = Tag(FINAL_MODEL, world.members.since, (world.members.epoch,))
        holders = [peer for peer in world.peers if peer not in receivers]
        if world.me in receivers:
            senders = quickest(holders, world.me, links)
            await fetch(world, self._download, senders, tag=tag, on_progress=on_progress)
            try:
                await world.run(partial(_install, participant, self._download.content(), senders[0]), COPY)
            except (UserError, ValueError) as error:
                self._download.clear()
                raise BadMessage(senders[0], tag.step, f"{FINAL_MODEL}: {error}") from error
        elif served := [peer for peer in receivers if world.me in quickest(holders, peer, links)]:
            count = len(participant.blocks) + 1
            content = await world.run(partial(Content.of, count, partial(_packed, participant)), COPY)
            serving = [serve(world, content, peer, tag=tag, compress=True, on_progress=on_progress) for peer in served]
            for task in [world.spawn(each, FINAL_MODEL) for each in serving]:
                await task
        await all_gather(world, Tag(RECEIVED, tag.step, tag.part), _Done(), within=LONG_WAIT_S)
        self._download.clear()


def _packed(participant: Participant, index: int) -> Packed:
    """Each bucket's weights, and then the model's buffers."""
    if index == len(participant.blocks):
        return pack(participant.buffers())
    block = participant.blocks[index]
    return pack({WEIGHTS: block.layout.clear_padding(block.x.detach().to("cpu", copy=True))})


def _install(participant: Participant, content: Content, sender: Peer) -> None:
    blocks = participant.blocks
    if len(content.items) != len(blocks) + 1:
        raise ValueError("not of this model")
    for index, block in enumerate(blocks):
        weights = only_tensor({sender: content.state(index)}, WEIGHTS, like=block.x)
        block.step(weights.to(block.x.device), 0.0)
    participant.take_buffers(content.state(len(blocks)))
