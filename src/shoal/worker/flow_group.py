"""Those with whom a worker of an open run trains, where stages are held by pools of peers.

After a change all say which stages they hold and how far they are. Whoever is new joins the pool that has most to
compute, and takes the weights of its stage from one of that pool. A step that was broken off goes on: everybody keeps
what he had made of it (`shoal.worker.flow_step`).

**A loss while gradients are exchanged.** No block is updated before the gate has decided about the gradients of all.
If anybody who is left has heard that decision, all sums are complete, and everybody updates what he has not. If nobody
has, everybody takes up his own gradient as it was before the exchange, and the pools make up for what the lost one had.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

from pydantic import TypeAdapter, ValidationError

from shoal.errors import BadMessage, UserError
from shoal.mixing import mixing_of
from shoal.settle import settle
from shoal.state import Block, passing
from shoal.worker.flow_trainer import FlowTrainer
from shoal.worker.group import Group
from shoal.worker.handshake import align_members, brief, refuse_unlike
from shoal.worker.pools import reformed
from shoal.worker.setup import Parts, assemble, hello
from shoal.worker.standing import owed
from shoal.world import Peer, Tag, Work

PLACES, STATE = "flow-places", "flow-state"


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """What one member says of itself.

    Args:
        line: the members with whom it did its last step: with the same ones, it has the same weights.
        among: those with whom it has trained since.
        holds: its stages; none of who is new.
        done: its steps.
        decided: the last step that counts, as far as it knows, and the factor of its gradients.
        ways: of the micro-batches of the step that it has begun, with the pools that they go through.
        near: seconds to others.
        hello, seen_to, unsaved: as of `Standing`.
    """

    line: str = ""
    among: str = ""
    holds: tuple[int, ...] = ()
    done: int = 0
    decided: tuple[int, float] | None = None
    ways: tuple[tuple[tuple[Peer, ...], ...], tuple[tuple[Peer, ...], ...]] | None = None
    near: Mapping[Peer, float]
    hello: Mapping[str, str]
    seen_to: int = 0
    unsaved: bool = False


class FlowGroup(Group):
    """As `Group`."""

    _line = _among = ""
    _begun = 0
    """My steps when I began to train among them."""
    _decided: tuple[int, float] | None = None

    async def mend(self, parts: Parts, t: int) -> int:
        if parts.gate.decided is not None:
            self._decided = parts.gate.decided
        return await self._finish(parts, t)

    async def _finish(self, parts: Parts, t: int) -> int:
        """Step `t` was broken off. Update what is left, if it counts; else be ready to go on with it."""
        assert isinstance(parts.trainer, FlowTrainer)
        counts = self._decided is not None and self._decided[0] == t
        if counts and self._decided is not None:
            for block in parts.blocks:
                update = partial(_update, block, self._decided[1])
                await self._world.run(update, Work("mend", touched_bytes=block.update_bytes, lane="update"))
        else:
            work = Work("mend", touched_bytes=float(sum(b.wire_nbytes for b in parts.blocks)), lane="update")
            await self._world.run(parts.trainer.take_back, work)
        return t + counts

    async def enter(self, parts: Parts, done: int, **more: Any) -> tuple[Parts, int]:
        world, members = self._world, self._world.members
        assert isinstance(parts.trainer, FlowTrainer)
        begun = parts.trainer.begun
        if done > self._begun:
            self._line = self._among
        mine = Place(
            line=self._line,
            among=self._among,
            holds=() if self._came else tuple(parts.trainer.pipeline.stages),
            done=done,
            decided=self._decided,
            ways=None if begun is None or begun.t != done else (begun.ways.flows, begun.ways.pools),
            near={peer: world.link(peer).latency_s for peer in world.peers if peer != world.me},
            hello=self._greeting(parts),
            **more,
        )
        said = await self._hear(mine)
        example = min((peer for peer, one in said.items() if one.holds), default=members.leader)
        refuse_unlike(mine.hello, said[example].hello, example)
        briefs = {peer: one.hello for peer, one in said.items()}
        if not self._among and all("weights" in one for one in briefs.values()):  # those who begin together
            await align_members(world, briefs, example, lambda: hello(self._first_plan, parts, []))
        head = max(((one.done, one.line) for one in said.values() if one.holds), default=(0, ""))
        self._decided = max((one.decided for one in said.values() if one.decided), default=None)
        since = max(head[0], members.since)
        last = self._decided[0] if self._decided else -1

        def goes_on(one: Place, line: str) -> bool:
            """It has the weights of `line` at step `since`, or all that it takes to make them."""
            late = one.done == last == since - 1 and one.among == line
            return late or (one.done == since and one.line == line)

        holds = {peer: one.holds for peer, one in said.items() if goes_on(one, head[1])}
        if holds.get(world.me) and done < since:
            await self._finish(parts, done)
        plan = reformed(self._first_plan, members, holds)
        stays = bool(holds.get(world.me))
        new = assemble(world, self._job, plan, before=parts if stays else None)
        assert isinstance(new.trainer, FlowTrainer)
        await self._share(new, {peer for peer in members.peers if not holds.get(peer)}, said)
        ways = next((one.ways for p, one in said.items() if holds.get(p) and one.done == since and one.ways), None)
        new.trainer.go_on(parts.trainer if stays else None, since, ways)
        self.plan, self.since, self.doing, self._begun = plan, since, since, since
        lines = {one.line for one in said.values() if one.holds and one.done == since}
        halves = [[one for one in said.values() if one.holds and goes_on(one, line)] for line in lines]
        self.owes = owed([one.seen_to < since for one in half] for half in halves)
        self.owes_checkpoint = owed([one.unsaved for one in half] for half in halves)
        self._line, self._among, self._came = head[1], f"{members.epoch}.{members.leader}", False
        return new, since

    def _greeting(self, parts: Parts) -> dict[str, str]:
        """What I am about to train. Of who has trained already, the weights are others."""
        if not self._brief and parts.ingredients is not None:
            self._brief = brief(hello(self._first_plan, parts, []))
        return {name: what for name, what in self._brief.items() if name != "weights" or not self._among}

    async def _hear(self, mine: Place) -> dict[Peer, Place]:
        members = self._world.members
        tag = Tag(PLACES, members.since, (members.epoch,))
        if not self._world.numeric:
            raise UserError("members cannot come and go in timing mode", mend="leave out --timing")
        told = await settle(self._world, members.peers, tag, asdict(mine), lambda all_: {"said": all_})
        try:
            return {
                peer: TypeAdapter(Place).validate_python(raw)
                for peer, raw in zip(members.peers, told["said"], strict=True)
            }
        except (KeyError, ValueError, ValidationError) as error:
            raise BadMessage(members.leader, members.since, f"{PLACES}: not readable") from error

    async def _share(self, parts: Parts, new: set[Peer], said: Mapping[Peer, Place]) -> None:
        """Whoever is new takes the state of its blocks from the nearest of its pool."""
        world, members = self._world, self._world.members
        others = [peer for peer in parts.replicas if peer not in new]
        for peer in parts.replicas:
            if peer not in new:
                continue
            giver = min(others, key=lambda o: (o in self._distrusted, said[peer].near.get(o, 0.0), o))
            names = [block.spec.name for block in parts.blocks] + [""]
            tags = {name: Tag(STATE, members.since, (members.epoch, name)) for name in names}
            if world.me == giver:
                bodies = await world.run(partial(_packed, parts), Work("copy", lane="serve"))
                for name in names:
                    world.spawn(world.send(peer, tags[name], bodies[name]), STATE)
            elif world.me == peer:
                got = {name: passing.unpack(await world.recv(tags[name], source=giver)) for name in names}
                await world.run(partial(_installed, parts, got, giver), Work("take", lane="update"))

    def kept(self, parts: Parts, done: int) -> dict[str, Any]:
        return {}

    def resume(self, parts: Parts, done: int, meta: Mapping[str, Any]) -> None:
        self._begun, self._came = done, False


def _packed(parts: Parts) -> dict[str, Any]:
    assert parts.ingredients is not None
    found = {"": passing.pack(passing.buffers(parts.ingredients.model))}
    for block in parts.blocks:
        common = mixing_of(parts.mixing, block).traits.common
        found[block.spec.name] = passing.pack(passing.told(block, common, equal=True, whole=True))
    return found


def _installed(parts: Parts, got: Mapping[str, passing.State], giver: Peer) -> None:
    assert parts.ingredients is not None
    try:
        for block in parts.blocks:
            passing.take(block, got[block.spec.name], mixing_of(parts.mixing, block).traits.common, goes_on=False)
        passing.take_buffers(parts.ingredients.model, got[""])
    except (UserError, ValueError) as error:
        raise BadMessage(giver, 0, f"{STATE}: {error}") from error


def _update(block: Block, scale: float) -> None:
    """If that was not done yet: then the block still holds the summed gradient."""
    if block.weight():
        block.step(scale=scale)
