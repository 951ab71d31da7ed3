"""The layout of an elastic run with distributed experts.

After a membership change the experts are placed first (`shoal.systems.learning_at_home.placement`). Replicated
parameters are then transferred as in any elastic run.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cache, partial
from typing import Any

from shoal.core import loading
from shoal.core.decisions import all_gather
from shoal.core.plan import Plan
from shoal.core.state.packing import Packed, pack
from shoal.core.state.transfer import State
from shoal.core.world import Peer, Tag, Work, World
from shoal.elastic.participant import Participant
from shoal.elastic.replicas.layout import ReplicaLayout
from shoal.elastic.replicas.recovery import Transition
from shoal.errors import UserError
from shoal.runtime.step.setup import Parts
from shoal.runtime.step.state_transfer import transfer
from shoal.systems.learning_at_home.expert_trainer import expert_trainer
from shoal.systems.learning_at_home.local_experts import ExpertMove, LocalExperts
from shoal.systems.learning_at_home.placement import ExpertPlacement, Inventory, Name, homes

LODGING = "expert-lodging"
MOVES = "expert-moves"


class ExpertReplicas(ReplicaLayout):
    """`ReplicaLayout` that also move experts between members."""

    tunes = False  # remote experts do not answer a member that measures its speed before it has joined
    _has_valid_experts = False
    """Whether the local experts are valid for this run, unlike those that a joiner has just initialised."""

    async def _take_state(self, world: World, participant: Participant, transition: Transition) -> None:
        experts = self._member.plan.experts
        folder = self._run_options.folder
        assert experts is not None
        local_experts = expert_trainer(participant.parts).local_experts
        if not self._world.numeric:
            raise UserError("an elastic run with experts cannot be simulated in timing mode", hint="leave out --timing")
        if self._is_joiner and not self._has_valid_experts:
            local_experts.move_out([*local_experts.experts])
        self._has_valid_experts = True
        local_experts.folder = folder and folder.root
        placement = homes(
            [(n, e) for n, layer in enumerate(experts.layers) for e in range(len(layer.homes))],
            await self._gather_holdings(local_experts, self._history.done),
        )
        await self._move(local_experts, placement)
        layers = tuple(
            replace(layer, homes=tuple(placement[n, e].peer for e in range(len(layer.homes))))
            for n, layer in enumerate(experts.layers)
        )
        self._experts = replace(experts, layers=layers)
        await super()._take_state(world, participant, transition)

    def _resume(self, parts: Parts, meta: Mapping[str, Any]) -> None:
        super()._resume(parts, meta)
        self._has_valid_experts = True

    def _plan_for_active(self, speeds: Mapping[Peer, float]) -> Plan:
        plan = replace(super()._plan_for_active(speeds), experts=self._experts)
        homes = {spec: (self._experts.home(name),) for spec in plan.blocks if (name := plan.expert_of(spec))}
        return replace(plan, blocks=tuple(replace(spec, owners=homes.get(spec, spec.owners)) for spec in plan.blocks))

    async def _first_step(self, participant: Participant, transition: Transition) -> int:
        expert_trainer(participant.parts).serve()
        return await super()._first_step(participant, transition)

    async def _gather_holdings(self, local_experts: LocalExperts, done: int) -> dict[Peer, Inventory]:
        members = self._world.members
        copies = tuple((name, backup.step) for name, backup in sorted(local_experts.copies.items()))
        inventory = Inventory(done=done, lives=tuple(sorted(local_experts.experts)), copies=copies)
        return await all_gather(self.meeting_world, Tag(LODGING, members.since, (members.epoch,)), inventory)

    async def _move(self, local_experts: LocalExperts, placement: Mapping[Name, ExpertPlacement]) -> None:
        """Send and receive the experts that move. A sender keeps a backup of those that it hosted."""
        world = self._world
        members = self._world.members
        moves = [
            ExpertMove(to=home.peer, senders={} if home.source is None else {home.source: 1.0}, expert=name)
            for name, home in placement.items()
            if home.copied or home.source != home.peer
        ]
        initial_model = cache(lambda: loading.unloaded(self._job).model)

        def source(move: ExpertMove) -> Packed:
            if placement[move.expert].copied:
                return pack(local_experts.copies[move.expert].state)
            return local_experts.state(move.expert)

        def install(move: ExpertMove, states: Mapping[Peer, State]) -> None:
            sender = placement[move.expert].source
            if sender is None:
                local_experts.move_in(move.expert, None, initial_model())
            elif sender == world.me:
                local_experts.move_in(move.expert, local_experts.copies[move.expert].state)
            else:
                local_experts.move_in(move.expert, states[sender])

        tag = Tag(MOVES, members.since, (members.epoch,))
        progress = self._recovery.progress("experts")
        await transfer(world, moves, source, install, tag=tag, watchers=world.peers, on_progress=progress)
        for move in moves:
            home = placement[move.expert]
            if move.to == world.me:
                world.event("expert moves in", expert=list(move.expert), source=home.source, copied=home.copied)
            elif home.source == world.me and not home.copied:
                await world.run(partial(local_experts.retire, move.expert, members.since), Work("copy", lane="serve"))
        local_experts.move_out([name for name in local_experts.experts if placement[name].peer != world.me])


kind = "worker"
strategy = ExpertReplicas
