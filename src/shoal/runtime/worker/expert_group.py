"""The replica group of an elastic run with distributed experts.

After a membership change the experts are placed first (`shoal.runtime.experts.placement`). Replicated parameters are
then transferred as in any elastic run.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from shoal.core import loading
from shoal.core.decisions import all_gather
from shoal.core.plan import Plan
from shoal.core.state import transfer
from shoal.core.world import Message, Peer, Tag, Task, Work
from shoal.errors import BadMessage, UserError
from shoal.runtime.experts.placement import ExpertPlacement, Inventory, Name, homes
from shoal.runtime.worker.expert_trainer import ExpertTrainer
from shoal.runtime.worker.group import Group
from shoal.runtime.worker.local_experts import LocalExperts
from shoal.runtime.worker.member_state import RecoveryPlan
from shoal.runtime.worker.setup import Parts

LODGING, MOVES = "expert-lodging", "expert-moves"


class ExpertGroup(Group):
    """A `Group` that also moves experts between members."""

    _has_valid_experts = False
    """Whether the local experts are valid for this run, unlike those that a joiner has just initialised."""

    async def enter(self, parts: Parts, done: int, **more: Any) -> tuple[Parts, int]:
        assert parts.local_experts is not None and self._first_plan.experts is not None
        if not self._world.numeric:
            raise UserError("an elastic run with experts cannot be simulated in timing mode", hint="leave out --timing")
        if self._is_joiner and not self._has_valid_experts:
            parts.local_experts.move_out([*parts.local_experts.experts])
        self._has_valid_experts = True
        placement = homes(
            [(n, e) for n, layer in enumerate(self._first_plan.experts.layers) for e in range(len(layer.homes))],
            await self._gather_holdings(parts.local_experts, done),
        )
        await self._move(parts.local_experts, placement)
        layers = tuple(
            replace(layer, homes=tuple(placement[n, e].peer for e in range(len(layer.homes))))
            for n, layer in enumerate(self._first_plan.experts.layers)
        )
        self._experts = replace(self._first_plan.experts, layers=layers)
        return await super().enter(parts, done, **more)

    def resume(self, parts: Parts, done: int, meta: Mapping[str, Any]) -> None:
        super().resume(parts, done, meta)
        self._has_valid_experts = True

    def _remaining(self, speeds: Mapping[Peer, float]) -> Plan:
        plan = replace(super()._remaining(speeds), experts=self._experts)
        homes = {spec: (self._experts.home(name),) for spec in plan.blocks if (name := plan.expert_of(spec))}
        return replace(plan, blocks=tuple(replace(spec, owners=homes.get(spec, spec.owners)) for spec in plan.blocks))

    async def _begin(self, parts: Parts, recovery: RecoveryPlan, sends: Mapping[Peer, Sequence[Task[None]]]) -> int:
        assert isinstance(parts.trainer, ExpertTrainer)
        parts.trainer.serve()
        return await super()._begin(parts, recovery, sends)

    async def _gather_holdings(self, local_experts: LocalExperts, done: int) -> dict[Peer, Inventory]:
        members = self._world.members
        copies = tuple((name, message.tag.step) for name, message in sorted(local_experts.copies.items()))
        mine = Inventory(done=done, lives=tuple(sorted(local_experts.experts)), copies=copies)
        return await all_gather(self._world, Tag(LODGING, members.since, (members.epoch,)), mine)

    async def _move(self, local_experts: LocalExperts, placement: Mapping[Name, ExpertPlacement]) -> None:
        """Send and receive the experts that move. A sender frees an expert once it has been sent."""
        world, me = self._world, self._world.me
        sends = list[Task[None]]()
        for name, home in placement.items():
            if home.source == me != home.peer:
                if not home.copied:  # it stays here as a copy
                    body = await world.run(partial(local_experts.state, name), Work("copy", lane="serve"))
                    local_experts.keep(Message(me, Tag(MOVES, world.members.since, name), body))
                sends.append(
                    world.spawn(world.send(home.peer, self._move_tag(name), local_experts.copies[name].body), MOVES)
                )
        initial_model = None
        for name, home in placement.items():
            if home.peer != me or (home.source == me and not home.copied):
                continue
            if home.source is None and initial_model is None:
                load = partial(loading.unloaded, self._job)
                initial_model = (await world.run(load, Work("load", lane="to_device", slow=True))).model
            message = None
            if home.source is not None:
                own = home.source == me
                message = (
                    local_experts.copies[name] if own else await world.recv(self._move_tag(name), source=home.source)
                )
            await world.run(partial(_move_in, local_experts, name, message, initial_model), Work("take", lane="update"))
            world.event("expert moves in", expert=list(name), source=home.source, copied=home.copied)
        for send in sends:
            await send
        local_experts.move_out([name for name in local_experts.experts if placement[name].peer != me])

    def _move_tag(self, name: Name) -> Tag:
        members = self._world.members
        return Tag(MOVES, members.since, (members.epoch, *name))


def _move_in(local_experts: LocalExperts, name: Name, message: Message | None, initial_model: Any) -> None:
    if message is None:
        local_experts.move_in(name, None, initial_model)
        return
    try:
        local_experts.move_in(name, transfer.unpack(message))
    except (UserError, ValueError) as error:
        raise BadMessage(message.source, message.tag.step, f"{MOVES}: {error}") from error
