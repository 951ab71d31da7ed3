"""A run whose members come, leave and are lost, while the others go on."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial

from shoal.errors import PeerError, PeerLost
from shoal.job import Job
from shoal.plan import Plan
from shoal.worker.expert_group import ExpertGroup
from shoal.worker.flow_group import FlowGroup
from shoal.worker.group import Group
from shoal.worker.meter import Tally
from shoal.worker.remaining import remaining
from shoal.worker.run import Run, Wishes
from shoal.worker.saving import Saver
from shoal.worker.telling import Outcome, Report
from shoal.world import Members, Work, World


class OpenRun(Run):
    """Everything between two losses is one attempt. What of it knows peers is built anew for the next one; the model,
    its blocks and what is due stay."""

    everyone = True

    def __init__(self, world: World, job: Job, plan: Plan, wishes: Wishes) -> None:
        self._group = (FlowGroup if plan.flows else ExpertGroup if plan.experts else Group)(world, job, plan)
        super().__init__(world, job, remaining(plan, world.members), wishes)
        self._begins = 0
        """The first step that I do; those before it are the others'."""
        self._seen_to = 0
        """Steps after which all that was due then is done."""
        self._started = self._departing = False

    async def go(self) -> Outcome:
        await self._prepare()
        while True:
            members = await self._world.regroup(self._done)
            if self._world.me not in members.peers:
                await self._turn_off_the_light(members)
                return await self._close(self._done)
            try:
                return await self._world.attempt(self._go_on())
            except PeerError as error:
                if self._outcome is not None:
                    return self._outcome
                if not isinstance(error, PeerLost):
                    await self._do_without(error)
                doing, self._done = self._done, await self._group.mend(self._parts, self._done)
                self._world.event("broken-off", step=doing, counts=self._done > doing)
                self._evaluated = self._saved = -1  # it may not have come to an end
                self._since.add(self._reporting.loss, self._reporting.weight, self._reporting.seconds)
                self._reporting = Tally()

    async def _do_without(self, bad: PeerError) -> None:
        """Who sends nothing, or what makes no sense, is as good as lost."""
        if bad.peer == self._world.me or bad.peer not in self._world.peers:
            raise bad
        self._world.event("refused", step=self._done, source=bad.peer, why=bad.why)
        self._group.distrust(bad.peer)

        async def lose() -> None:
            raise PeerLost(bad.peer, bad.step, bad.why)

        with suppress(PeerLost):
            await self._world.attempt(lose())

    async def _prepare(self) -> None:
        """What can be done before the others know of me."""
        if self._wishes.resume and self._saver is not None:
            found = await self._world.run(self._saver.load_alone, Work("load", lane="to_device", slow=True))
            if found is not None:
                self._done, meta = found
                self._seen_to = self._done
                self._group.resume(self._parts, self._done, meta)
                self._world.event("resume", step=self._done)
        if len(self._world.present) > len(self._world.peers):
            await self._parts.trainer.measure()

    def _make_saver(self) -> Saver | None:
        saver = super()._make_saver()
        if saver is not None:
            saver.more = partial(self._group.kept, self._parts)
            saver.settles = not self._parts.mixing.traits.alone
        return saver

    async def _go_on(self) -> Outcome:
        await self._enter()
        if self._group.owes:
            await self._between(self._done)
        if self._group.owes_checkpoint:
            await self._save(self._done)
        return await self._train()

    async def _enter(self) -> None:
        """The world has other members."""
        before, members = self._members.peers if self._started else (), self._world.members
        parts, self._begins = await self._group.enter(
            self._parts, self._done, seen_to=self._seen_to, unsaved=self._saver is not None and self._saver.broken_off
        )
        self._plan, self._done = self._group.plan, self._group.since
        self._begin(parts)
        self._stopping = (
            self._make_stopping(self._alone_and_asked) if self._stopping is None else self._stopping.anew(forget=True)
        )
        if not self._started:
            self._started, self._first = True, self._done
            self._reported_at = self._world.now()  # loading and joining are no part of the throughput
            self._world.event("start", step=self._done)
            self._tell(Report(kind="start", fields=self._start_fields(self._done)))
            self._tell_choice()
            return
        fields = {
            "step": self._done,
            "peers": list(members.peers),
            "came": sorted({*members.peers} - {*before}),
            "left": sorted({*before} - {*members.peers}),
            "kept": dict(self._group.inherited),
            "again": self._group.again,
            "twice": self._group.twice,
        }
        self._world.event("members", **fields)
        self._tell(Report(kind="members", fields=fields))
        self._tell_choice()

    def _tell_choice(self) -> None:
        if self._group.note:
            self._tell(Report(kind="note", fields={"step": self._done, "text": self._group.note}))

    async def _regroup(self, t: int) -> bool:
        """Before step `t`: do I still take part?"""
        if self._wishes.should_stop() and len(self._world.peers) > 1 and not self._departing:
            self._departing = True
            self._world.depart()
        members = await self._world.regroup(t)
        if members == self._members:
            return True
        await self._parts.mixing.leave()
        await self._flush()
        await self._parts.trainer.finish()
        await self.stopping.finish()
        if self._world.me not in members.peers:
            await self._turn_off_the_light(members)
            return False
        await self._enter()
        return self._done < self._job.run.steps

    async def _turn_off_the_light(self, members: Members) -> None:
        """I have left. If all others have, too, nobody else keeps what came of it."""
        if self._started and not members.peers and self._saver is not None:
            self._saver.be_alone()
            await self._save(self._done)
            await self._saver.flush()

    def _alone_and_asked(self) -> bool:
        return self._wishes.should_stop() and len(self._world.peers) == 1

    async def _end(self, done: int, *, stopped: bool, changed: bool) -> None:
        if not stopped:
            await self._parts.trainer.complete(done)
        await super()._end(done, stopped=stopped, changed=changed)

    async def _step(self, t: int) -> None:
        self._group.doing = t
        if t < self._begins:
            await self._parts.trainer.leave_out(t)
        else:
            await super()._step(t)

    async def _between(self, done: int) -> None:
        await super()._between(done)
        self._seen_to = done

    async def _close(self, done: int) -> Outcome:
        outcome = await super()._close(done)
        return replace(outcome, again=self._group.again, twice=self._group.twice)
