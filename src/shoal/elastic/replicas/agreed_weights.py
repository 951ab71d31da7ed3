"""Keeps the agreed weights of streamed deltas equal on all members from one epoch to the next."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

from shoal.core.world import Peer, Work, World
from shoal.elastic.participant import Participant
from shoal.elastic.replicas.assignment import Assignment
from shoal.elastic.replicas.bases import Base
from shoal.elastic.replicas.member_state import MemberState
from shoal.mixing.capabilities import Rounds, rounds_of
from shoal.mixing.deltas.agreed import AGREED, MOST_UNDONE, agree_on_parameters


def undoable_rounds(world: World, participant: Participant) -> int:
    """`MemberState.undoable` of a member whose lineage takes local steps."""
    if world.numeric and AGREED not in participant.blocks[0].mixing_state:
        return -1
    rounds = rounds_of(participant.mixing)
    return 0 if rounds is None else rounds.undoable_rounds


async def return_to_common_round(world: World, participant: Participant, assignment: Assignment) -> None:
    """If deltas go on, take back the rounds that a failure has kept from another member."""
    if assignment.version is None or world.me not in assignment.continuing:
        return
    if rounds := participant.blocks[0].shared_version - assignment.version:
        await cast(Rounds, participant.mixing).undo(rounds)


async def begin_agreed_weights(
    world: World, participant: Participant, states: Mapping[Peer, MemberState], base: Base | None, *, is_promoted: bool
) -> None:
    """They are `base` if there is one, and otherwise the common parameters."""
    version = max(max(state.met) for state in states.values()) + MOST_UNDONE + 1  # beyond any `undo`

    def set_version() -> None:
        for block in participant.blocks:
            block.shared_version = version

    def agree() -> None:
        if base is None:
            agree_on_parameters(participant.blocks)
        else:
            base.install(participant, is_promoted=is_promoted)
        set_version()  # at once, so that no failure separates the weights from their version

    touched = 2.0 * sum(block.nbytes for block in participant.blocks)
    await world.run(agree, Work("copy", touched_bytes=touched, lane="update", slow=True))
    set_version()  # timing mode skips the computation
