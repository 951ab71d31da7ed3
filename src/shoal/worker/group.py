"""Those with whom a worker of an open run trains: how it enters their group, and leaves a broken one.

After a change all say what they have, and from that follows who hands what to whom (`shoal.worker.standing`). Givers
copy it and train on while it travels. Takers go on when they have it, and others wait for them only where they exchange
something next: somebody new begins at the step where the others are.

**A loss in mid-step.** No block is updated before the gate has decided about the gradients of all. Where it has, what
is left of the step needs nobody else: blocks that still hold their gradient are updated with it, and the step counts.
Where it has not, no block has changed: gradients are forgotten, and the step's samples are drawn again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import torch
from pydantic import TypeAdapter, ValidationError

from shoal import registry
from shoal.data import Drawn, Leases
from shoal.errors import BadMessage, UserError
from shoal.job import Job
from shoal.mixing import Setting, mixing_of, traits_of, unfit
from shoal.plan import Plan
from shoal.settle import letter, read, settle
from shoal.state import Block, passing
from shoal.worker.factors import turns_of
from shoal.worker.handshake import align_members, brief, refuse_unlike
from shoal.worker.remaining import remaining
from shoal.worker.setup import Parts, assemble, hello
from shoal.worker.standing import NEW, Course, Standing, Take, course, owed
from shoal.world import Members, Message, Payload, Peer, Tag, Task, Work, World, patiently

STANDING, STATE, WHERE, BEGINS = "standing", "state", "where", "begins"
RESUMED = "resumed"
"""The line of a checkpoint that knows of none."""
BEHIND = -1
"""Priority of what training does not wait for."""
FAR = (1e9, 1.0)
"""A way that is taken only if there is no other."""
REMEMBERED = 64
"""Lines that a state knows to come from."""


class Group:
    """Args:
    plan: that the run began with.

    Raises:
        UserError: the job has something that cannot go on when somebody is lost.
    """

    def __init__(self, world: World, job: Job, plan: Plan) -> None:
        _refuse(job, plan)
        self._world, self._job, self._first_plan = world, job, plan
        self.plan = plan
        """Of the present members."""
        self._mine = Standing()
        self._came = world.members.mark == 0
        """Do I come to a run that is there?"""
        self._first: dict[Peer, int] = {}
        self._distrusted: set[Peer] = set()
        self._cut_short = False
        """Has my last step come to an end without what is exchanged in it?"""
        self._brief: dict[str, str] = {}
        self._topology = {name: sync.topology for sync in plan.sync for name in sync.blocks}
        self.since = self.doing = 0
        """The first step of the present members, and the one in progress."""
        self.inherited: Mapping[Peer, int] = {}
        """Who went with the last change → its steps up to which others have what it has learnt."""
        self.owes = self.owes_checkpoint = False
        """Was what is due before that step broken off, or a checkpoint that was made beside training?"""

    @property
    def again(self) -> int:
        """Samples whose work was lost with somebody, and which were drawn again."""
        return self._mine.again

    @property
    def twice(self) -> int:
        """Samples that two halves of the run have both seen while they were apart."""
        return self._mine.twice

    def distrust(self, peer: Peer) -> None:
        """Take nothing from `peer` that somebody else has."""
        self._distrusted.add(peer)

    async def mend(self, parts: Parts, t: int) -> int:
        """Step `t`, or what follows on it, was broken off, and nothing of it runs. Returns how many steps are done."""
        decided = parts.gate.decided
        counts = decided is not None and decided[0] == t
        self._cut_short = counts and not parts.mixing.traits.replicas_equal
        for block in parts.blocks:
            finish = partial(_finish, block, decided[1]) if decided and counts else block.drop
            await self._world.run(finish, Work("mend", touched_bytes=block.update_bytes, lane="update"))
        return t + counts

    async def enter(self, parts: Parts, done: int, **more: Any) -> tuple[Parts, int]:
        """The world has other members. Returns what I go on with, and the step that I begin with; those before it, from
        `since` on, I leave out.

        Args:
            parts: what I had.
            done: my steps.
            more: of `Standing`.

        Raises:
            UserError: the others train something else, or nobody who is left has the model.
        """
        world, members = self._world, self._world.members
        tag, mine = Tag(STANDING, members.since, (members.epoch,)), replace(self._say(parts, done), **more)
        told = await settle(world, members.peers, tag, asdict(mine), lambda all_: {"said": all_})
        said = _read(members, told, len(parts.blocks))
        found = course(said, [block.nbytes for block in parts.blocks])
        self.since = since = max(members.since, *(one.done for one in said.values()))
        lines = {one.line for one in said.values() if one.line != NEW and one.done == since}  # who comes back is behind
        halves = [[one for one in said.values() if one.line == line] for line in lines]
        self.owes = owed([one.done == since > one.seen_to for one in half] for half in halves)
        self.owes_checkpoint = owed([one.unsaved for one in half] for half in halves)
        if not found.lines and world.numeric and (self._came or since):
            mend = "join another one, or go on from a checkpoint with --resume"
            raise UserError("the run is over: nobody who is left has its model", mend=mend)
        example = min((peer for peer, one in said.items() if one.line != NEW), default=members.peers[0])
        refuse_unlike(mine.hello, said[example].hello, example)
        briefs = {peer: one.hello for peer, one in said.items()}
        if await align_members(world, briefs, example, partial(hello, self._first_plan, parts, [])):
            self._brief = {}
        sends = await self._give(parts, found)
        await self._take(parts, found, said)
        for block in parts.blocks:
            if mixing_of(parts.mixing, block).traits.forgets:
                block.mixing_state.clear()
        self._adopt(members, found)
        self.plan = self._remaining({peer: one.speed for peer, one in said.items() if one.speed})
        new = assemble(world, self._job, self.plan, before=parts)
        shares = {route.name: route.share for route in self.plan.routes}
        new.trainer.drawn = Drawn(leases=found.leases, since=since, shares=((since, shares),))
        self.doing = since
        return new, await self._begin(new, found, sends)

    def _remaining(self, speeds: Mapping[Peer, float]) -> Plan:
        """Of the present members."""
        return remaining(self._first_plan, self._world.members, speeds)

    def kept(self, parts: Parts, done: int) -> dict[str, Any]:
        """What a checkpoint says of me."""
        return {"standing": asdict(replace(self._say(parts, done), near={}, hello={}))}

    def resume(self, parts: Parts, done: int, meta: Mapping[str, Any]) -> None:
        """Go on with what `kept` gave; or with a checkpoint of a run that was not open, whose samples are all done."""
        if "standing" not in meta:
            shares = {self._world.me: self._job.batch.size}
            parts.trainer.drawn = Drawn(
                leases=Leases(done * self._job.batch.size), since=done, shares=((done, shares),)
            )
            self._mine = Standing(line=RESUMED, lines={RESUMED: 0}, trunk=RESUMED)
            return
        self._mine = one = TypeAdapter(Standing).validate_python(meta["standing"])
        assert one.drawn is not None
        parts.trainer.drawn, self._first = one.drawn, dict(one.first)
        for block, met in zip(parts.blocks, one.met, strict=True):
            block.met = max(0, met)

    # ------------------------------------------------------------------------------------------- what I say of myself

    def _say(self, parts: Parts, done: int) -> Standing:
        world = self._world
        links = {peer: world.link(peer) for peer in world.peers if peer != world.me}
        near = {peer: (link.latency_s, link.bandwidth_bytes_per_s) for peer, link in links.items()}
        near |= dict.fromkeys(self._distrusted & near.keys(), FAR)
        if not self._brief and parts.ingredients is not None:
            self._brief = brief(hello(self._first_plan.with_memory_settings(), parts, []))
            self._brief["number of steps"] = str(self._job.run.steps)
        drawn = None if self._mine.line == NEW else parts.trainer.drawn
        merged = partial(parts.mixing.merged, done - self._cut_short)
        compared = {name: what for name, what in self._brief.items() if name != "weights" or self._mine.line == NEW}
        return replace(
            self._mine,
            done=done,
            merged={} if drawn is None else {peer: merged(peer) for _, shares in drawn.shares for peer in shares},
            rested=parts.trainer.rested,
            met=tuple(self._met(parts, block, done) for block in parts.blocks),
            drawn=drawn,
            first=self._first,
            speed=parts.trainer.speed,
            near=near,
            hello=compared,
        )

    def _met(self, parts: Parts, block: Block, done: int) -> int:
        traits = mixing_of(parts.mixing, block).traits
        if traits.replicas_equal:
            return done
        return block.met if traits.common and self._topology[block.spec.name] is None else -1

    def _adopt(self, members: Members, found: Course) -> None:
        """All go on with one state, on a line of their own."""
        self._cut_short = False
        name = f"{self.since}.{members.epoch}.{members.leader}"
        while name in found.lines:  # a run that went on from a checkpoint counts its epochs anew
            name += "'"
        lines = dict([*found.lines.items(), (name, found.leases.seen)][-REMEMBERED:])
        self._mine = Standing(
            line=name,
            lines=lines,
            trunk=found.trunk or name,
            alone=found.alone,
            again=found.again,
            twice=found.twice,
        )
        self.inherited = found.kept

    # -------------------------------------------------------------------------------------------------- giving, taking

    async def _give(self, parts: Parts, found: Course) -> dict[Peer, list[Task[None]]]:
        """Copy what others need of me; it travels while I go on."""
        copies, sends = dict[tuple[int | None, bool], Payload](), dict[Peer, list[Task[None]]]()
        for take in found.takes:
            if self._world.me not in take.givers or take.to == self._world.me:
                continue
            what = take.block, take.whole
            if what not in copies:
                work = Work("copy", touched_bytes=_touched(parts, [take]), lane="serve")
                copies[what] = await self._world.run(partial(_told, parts, take), work)
            priority = BEHIND if take.whole else 0  # who is new can wait; training cannot
            send = self._world.send(take.to, self._tag(take), copies[what], priority=priority)
            sends.setdefault(take.to, []).append(self._world.spawn(send, STATE))
        return sends

    async def _take(self, parts: Parts, found: Course, said: Mapping[Peer, Standing]) -> None:
        """Go on with what others have. It takes effect at once, when all of it is there."""
        mine = [take for take in found.takes if take.to == self._world.me]
        messages: list[list[Message | None]] = []
        for take in mine:
            recv = [None if giver == take.to else partial(self._recv, self._tag(take), giver) for giver in take.givers]
            messages.append([None if take_one is None else await patiently(take_one) for take_one in recv])
        if mine:
            work = Work("take", touched_bytes=_touched(parts, mine), lane="update")
            await self._world.run(partial(_install, parts, mine, messages, said), work)

    async def _recv(self, tag: Tag, source: Peer) -> Message:
        return await self._world.recv(tag, source=source)

    def _tag(self, take: Take) -> Tag:
        members = self._world.members
        return Tag(STATE, members.since, (members.epoch, -1 if take.block is None else take.block))

    # -------------------------------------------------------------------------------------------------- who comes late

    async def _begin(self, parts: Parts, found: Course, sends: Mapping[Peer, Sequence[Task[None]]]) -> int:
        """The first step that I do. While somebody new waited for the model, others may have gone on."""
        world, since = self._world, self.since
        self._first = {}
        ahead = parts.mixing.awaited(since)
        if (turns := turns_of(world, self._job, self.plan, parts)) is not None:
            ahead = min(ahead, turns.next(since))
        if ahead == since or not found.late:
            return since
        for peer in found.late:
            if peer != world.me:
                world.spawn(self._hear_of(peer), BEGINS)
        if world.me not in found.late:
            for peer in found.late:
                if peer in sends:
                    world.spawn(self._say_where(peer, sends[peer]), WHERE)
            return since
        givers = sorted({giver for take in found.takes if take.to == world.me for giver in take.givers})
        where = [_number(await patiently(partial(self._recv, Tag(WHERE, since), giver))) for giver in givers]
        self._first[world.me] = first = max(since, min(ahead, *where))
        for peer in world.peers:
            if peer != world.me:
                world.spawn(world.send(peer, Tag(BEGINS, since), letter(torch.tensor([first]))), BEGINS)
        return first

    async def _say_where(self, to: Peer, sends: Sequence[Task[None]]) -> None:
        for send in sends:
            await send
        await self._world.send(to, Tag(WHERE, self.since), letter(torch.tensor([self.doing])))

    async def _hear_of(self, peer: Peer) -> None:
        tag = Tag(BEGINS, self.since)
        self._first[peer] = _number(await patiently(partial(self._recv, tag, peer)))


def _refuse(job: Job, plan: Plan) -> None:
    """What cannot go on when somebody is lost."""
    for sync in plan.sync:
        name, _ = registry.split(sync.mixing)
        for reason in unfit(name, traits_of(name, registry.options("mixing", sync.mixing)), Setting(open=True)):
            raise UserError(reason.why, key=reason.key, value=name, mend=reason.mend)
    if job.batch.drop_after == "auto":
        why, mend = "it is found out by workers who are there all the time", "write seconds"
        raise UserError(why, key="batch.drop_after", value="auto", mend=mend)


def _read(members: Members, told: Mapping[str, Any], blocks: int) -> dict[Peer, Standing]:
    """What all have said.

    Raises:
        BadMessage: it is not readable.
    """
    said = dict[Peer, Standing]()
    for peer, raw in zip(members.peers, told.get("said", ()), strict=True):
        try:
            said[peer] = one = TypeAdapter(Standing).validate_python(raw)
        except ValidationError as error:
            why = error.errors(include_input=False)[0]["msg"]
            raise BadMessage(peer, members.since, f"{STANDING}: not readable: {why}") from None
        if len(one.met) != blocks or (one.line != NEW) != (one.drawn is not None):
            raise BadMessage(peer, members.since, f"{STANDING}: not of this model")
    return said


def _told(parts: Parts, take: Take) -> Payload:
    if take.block is None:
        assert parts.ingredients is not None
        return passing.pack(passing.buffers(parts.ingredients.model))
    return passing.pack(_state(parts, take))


def _state(parts: Parts, take: Take) -> passing.State:
    assert take.block is not None
    block = parts.blocks[take.block]
    traits = mixing_of(parts.mixing, block).traits
    return passing.told(block, traits.common, equal=traits.replicas_equal, whole=take.whole)


def _install(
    parts: Parts, takes: Sequence[Take], messages: Sequence[Sequence[Message | None]], said: Mapping[Peer, Standing]
) -> None:
    """My state becomes what `takes` say.

    Raises:
        BadMessage: what came is not of this model.
    """
    for take, came in zip(takes, messages, strict=True):
        states = [_state(parts, take) if message is None else passing.unpack(message) for message in came]
        try:
            state = passing.mean([*zip(take.givers.values(), states, strict=True)])
            if take.block is None:
                assert parts.ingredients is not None
                passing.take_buffers(parts.ingredients.model, state)
                continue
            block = parts.blocks[take.block]
            traits = mixing_of(parts.mixing, block).traits
            passing.take(block, state, traits.common, goes_on=take.to in take.givers)
            block.met = max(0, *(said[giver].met[take.block] for giver in take.givers))
        except (UserError, ValueError) as error:
            raise BadMessage(next(iter(take.givers)), said[take.to].done, f"{STATE}: {error}") from error


def _touched(parts: Parts, takes: Sequence[Take]) -> float:
    return sum(parts.blocks[take.block].update_bytes for take in takes if take.block is not None)


def _finish(block: Block, scale: float) -> None:
    """The update of a step that counts, if it was not done yet: then the block still holds its gradient."""
    if block.weight():
        block.step(scale=scale)


def _number(message: Message) -> int:
    return int(read(message, torch.zeros(1, dtype=torch.int64)))
