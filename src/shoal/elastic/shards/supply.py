"""Keeps one member of an elastic run supplied with the shards of the corpus, and shows its user the progress.

A worker waits for a block that is late, but not for long: it then ends the membership epoch, and the others go on
without it until the block has arrived. It does so at once if no member has the block.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any

from shoal.core.world import Peer, Task, World
from shoal.data import Drawn
from shoal.data.block_leases import BlockOrder, blocks_for_step
from shoal.elastic.decision import Decision, Role
from shoal.elastic.monitor import Monitor
from shoal.elastic.reports import Reports, Stock
from shoal.elastic.shards.distribution import Distribution
from shoal.elastic.shards.exchange import POLL_S, SHARDS, ShardExchange
from shoal.elastic.shards.holdings import Holdings
from shoal.errors import BadMessage, PeerLost, UserError
from shoal.job import Job
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.report_fields import WaitingFields
from shoal.runtime.loop.reporting import Report
from shoal.runtime.loop.shard_cache import ShardCache
from shoal.runtime.step.state_transfer import FIRST_REPORT_S, REPORT_S
from shoal.utils.text import size

PATIENCE_S = 60.0
"""The longest wait for a block before a step, unless ``run.wait_deadline`` allows less."""
IDLE_S = 0.25
RETRY_S = 2.0
"""The pause before a member that has sent nothing is asked again."""
FULL_RETRY_S = 30.0
REQUEST_BYTES = 4e6
"""The approximate size of a request, so that an urgent block does not wait long for one in the background."""
BACKGROUND_SHARE = 0.25
"""The share of its uplink with which a member that synchronises with others sends blocks that are not urgent."""
INDEPENDENT = "the other members now have all of the corpus that they need to finish the run without this machine"


class Supply:
    """Fetches and serves one member's shards, over all epochs."""

    def __init__(self, world: World, job: Job, run_options: RunOptions, cache: ShardCache, monitor: Monitor) -> None:
        self._world = world
        self._job = job
        self._run_options = run_options
        self._monitor = monitor
        self.order = BlockOrder(cache.index, job.run.seed, job.batch.size, job.run.steps)
        self._holdings = Holdings(world, cache, self._note, keeps=job.run.prefetch and not run_options.is_host)
        self._exchange = ShardExchange(world, cache, self._holdings)
        self._distribution: Distribution | None = None
        """The distribution of the current epoch, or of the last one."""
        self._drawn: Callable[[], Drawn] | None = None
        self._task: Task[None] | None = None
        self._step = 0
        self._others: Sequence[Peer] = ()
        self._announced = Stock()
        self._is_outdated = True
        """Whether something has changed since the blocks to fetch were last chosen."""
        self._is_settled = False
        """Whether this member has the blocks to begin with, so that fetching further ones delays nothing."""
        self._required: Sequence[int] = ()
        """The blocks of this member's next step."""
        self._awaited: Sequence[int] = ()
        """The blocks without which this member gets no samples. It asks for a new epoch once it has them."""
        self._waited_at: int | None = None
        """The step for whose blocks this member has given up waiting; see `Stock.waited_at`."""
        self._retry_at: dict[Peer, float] = {}
        self._distrusted: set[tuple[Peer, int]] = set()
        """The members that have sent a damaged copy of a block."""
        self._was_independent: bool | None = None
        self._has_successor = False
        """Whether a member other than the host has the model, or its checkpoints."""
        self._has_warned = False

    # ------------------------------------------------------------------------------------------------- between epochs

    def revise(self, job: Job) -> None:
        """Follow a new revision of the run's settings, from the next `begin` on."""
        self._job = job
        self.order = replace(self.order, steps=job.run.steps)

    async def report(self) -> Stock:
        await self._holdings.scan()
        if self._holdings.blocks.issuperset(self._required):
            self._waited_at = None
        self._announced = self._holdings.stock(self._waited_at)
        return self._announced

    def begin(
        self, drawn: Callable[[], Drawn], reports: Reports[Any], decision: Decision[Any], *, waiting: Collection[Peer]
    ) -> None:
        """Fetch and serve blocks until `stop`.

        Args:
            drawn: the samples of the epoch's workers, with their latest shares.
            waiting: the members that do not train until they have a block.
        """
        world = self._world
        self.stop()
        self._drawn = drawn
        self._step = drawn().since
        self._others = [peer for peer in reports if peer != world.me]
        self._distribution = Distribution(self.order, drawn(), reports, {*waiting} - {*decision.with_role(Role.WORKER)})
        self._required = blocks_for_step(drawn(), self.order, self._step, world.me)
        self._awaited = self._required if world.me in waiting else ()
        if world.me in self._distribution.first_blocks:
            self._awaited = [self._distribution.first_blocks[world.me]]
        holders = {*decision.active, *decision.with_role(Role.RESERVE)}
        self._has_successor = not holders.isdisjoint(self._distribution.friends)
        role = decision.roles[world.me]
        self._is_settled = role in (Role.STANDBY, Role.RESERVE) and not self._awaited
        self._is_outdated = True
        self._expect(self._distribution)
        bandwidths = [bandwidth for _, bandwidth in reports[world.me].links.near.values()]
        is_limited = role.takes_steps and len(decision.active) > 1 and self._monitor.links.measures and bandwidths
        self._exchange.begin(self._on_stock, BACKGROUND_SHARE * max(bandwidths) if is_limited else math.inf)
        self._task = world.spawn(self._fetch_blocks(self._distribution), SHARDS)

    def stop(self) -> None:
        self._exchange.stop()
        self._drawn = None
        if self._task is not None:
            self._task.cancel()

    def _on_stock(self, peer: Peer, stock: Stock) -> None:
        if self._distribution is not None and peer in self._others:
            self._distribution.update(peer, stock)
            self._is_outdated = True

    # ------------------------------------------------------------------------------------------------- while training

    def advance(self, step: int) -> None:
        """Record that the workers have done `step` steps."""
        if step > self._step:
            self._step = step
            self._is_outdated = True

    async def before_step(self, t: int, *, can_stop: bool) -> None:
        """Wait for the blocks of step `t`. With `can_stop`, that step is not taken if this member was asked to stop.

        Raises:
            PeerLost: of this member, if they do not come in time.
        """
        world = self._world
        distribution = self._distribution
        if self._drawn is None or distribution is None:
            return
        self._is_settled = self._is_settled or t > self._drawn().since
        self.advance(t)
        earlier = self._required
        self._required = blocks_for_step(self._drawn(), self.order, t, world.me)
        if self._required != earlier:
            self._expect(distribution)
        began = world.now()
        shows_at = began + FIRST_REPORT_S
        while missing := [block for block in self._required if not self._holdings.check(block)]:
            self._is_outdated = True
            if can_stop and self._run_options.should_stop():
                return
            if why := self._reason_to_give_up(distribution, missing, world.now() - began):
                self._waited_at = t
                raise PeerLost(world.me, t, why)
            if world.now() >= shows_at:
                shows_at = world.now() + REPORT_S
                self._show_wait(self._required)
            await world.sleep(POLL_S)
        if world.now() > began + POLL_S / 2:
            world.event("data", step=t, seconds=world.now() - began)

    def _reason_to_give_up(self, distribution: Distribution, missing: Sequence[int], waited_s: float) -> str:
        if self._run_options.should_stop() or self._run_options.ends_run():
            return "was stopped"
        if not self._holdings.is_origin and any(
            {*distribution.fallbacks(each)} <= {self._world.me} for each in missing
        ):
            return "needs shards that no member has"
        patience_s = min(PATIENCE_S, self._job.run.wait_deadline / 2)
        return f"has waited {patience_s:g} s for its next shards" if waited_s >= patience_s else ""

    # ------------------------------------------------------------------------------------------------------- fetching

    async def _fetch_blocks(self, distribution: Distribution) -> None:
        world = self._world
        holdings = self._holdings
        wanted: list[tuple[int, bool]] = []
        while True:
            self._is_outdated |= holdings.notice_deletions()
            if holdings.poll() or holdings.is_origin != self._announced.is_origin or self._is_outdated:
                self._is_outdated = False
                self._expect(distribution)
                self._publish(distribution)
                wanted = self._wanted(distribution)
            if holdings.is_origin:
                holdings.make([block for block, is_urgent in wanted if is_urgent])
            elif (choice := self._choose(distribution, wanted)) is not None:
                await self._fetch(distribution, *choice)
                self._is_outdated = True
                continue
            await world.sleep(IDLE_S)

    def _wanted(self, distribution: Distribution) -> list[tuple[int, bool]]:
        """The blocks that this member lacks, in the order of their need, and whether each is urgent."""
        me = self._world.me
        wanted = dict.fromkeys((*self._required, *self._awaited), True)
        if self._is_settled:
            wanted |= dict.fromkeys(distribution.upcoming(me, self._step), True)
            wanted |= {block: False for block in distribution.to_keep(me, self._step) if block not in wanted}
        return [(block, is_urgent) for block, is_urgent in wanted.items() if block not in self._holdings.blocks]

    def _choose(self, distribution: Distribution, wanted: Sequence[tuple[int, bool]]) -> tuple[int, bool, Peer] | None:
        """The first of `wanted` that a member can be asked for now, with that member."""
        me = self._world.me
        now = self._world.now()
        if now < self._retry_at.get(me, 0.0):
            return None
        for block, is_urgent in wanted:
            sources = [peer for peer in distribution.sources(block) if peer != me and self._is_trusted(peer, block)]
            if not sources or (is_urgent and all(now < self._retry_at.get(peer, 0.0) for peer in sources)):
                sources = [
                    peer for peer in distribution.fallbacks(block) if peer != me and self._is_trusted(peer, block)
                ]
            if sources := [peer for peer in sources if now >= self._retry_at.get(peer, 0.0)]:
                return block, is_urgent, sources[block % len(sources)]
        return None

    def _is_trusted(self, peer: Peer, block: int) -> bool:
        return (peer, block) not in self._distrusted

    async def _fetch(self, distribution: Distribution, block: int, is_urgent: bool, source: Peer) -> None:
        """Request the next missing shards of `block` from `source`, and store them."""
        world = self._world
        holdings = self._holdings
        shards = holdings.next_shards(block, REQUEST_BYTES)
        if not shards or not await holdings.may_fetch(shards, is_urgent=is_urgent):
            return
        if block in self._awaited:
            self._show_wait(self._awaited)
        try:
            if not await self._exchange.fetch(source, shards, is_urgent=is_urgent):
                self._retry_at[source] = world.now() + RETRY_S
        except BadMessage as error:
            if all(peer != source for peer, _ in self._distrusted):
                self._note(f"{source} has sent damaged shards, which are now fetched from others: {error.why}")
            self._distrusted.add((source, block))
            world.event("refused", source=source, why=error.why)
        except OSError as error:
            self._retry_at[world.me] = world.now() + FULL_RETRY_S
            holdings.record_full_disk(error)
        holdings.check(block)

    def _expect(self, distribution: Distribution) -> None:
        """Say which blocks may make room for others: the used ones, and then those that are needed last."""
        me = self._world.me
        needed = distribution.needed(self._step)
        used = sorted({*range(len(self.order.index.blocks))} - {*needed})
        later = needed if self._holdings.has_origin else distribution.replaceable(me, needed)
        self._holdings.expect(
            {*self._required, *self._awaited, *distribution.upcoming(me, self._step)}, used, later[::-1]
        )

    def _publish(self, distribution: Distribution) -> None:
        """Tell the other members and the user what has changed."""
        stock = self._holdings.stock(self._waited_at)
        if stock.is_origin and not self._announced.is_origin:
            self._monitor.renew("this member can read the corpus again")
        if stock != self._announced:
            self._announced = stock
            distribution.update(self._world.me, stock)
            self._exchange.announce(stock, self._others)
        if self._awaited and self._holdings.blocks.issuperset(self._awaited):
            self._awaited = ()
            self._monitor.renew("this member has the shards for its next steps")
        if self._run_options.is_host and distribution.friends:
            self._tell_host(distribution.lacking(self._step))

    # ------------------------------------------------------------------------------------------------------- the user

    def _tell_host(self, lacking: Sequence[int]) -> None:
        is_independent = not lacking
        if is_independent != self._was_independent and (lacking or self._has_successor):
            self._was_independent = is_independent
            self._world.event("corpus", lacking_bytes=self.order.bytes_of(lacking))
            amount = size(self.order.bytes_of(lacking))
            need = f"the others need this machine until they have {amount} more of the corpus"
            self._note(f"{need}; a single friend gets that by about the middle of the run" if lacking else INDEPENDENT)

    def lasting_failure(self) -> UserError | None:
        """The error to stop with, if this member has lost its corpus and the others lack some of the rest."""
        distribution = self._distribution
        if distribution is None:
            return None
        is_stuck = any(not distribution.fallbacks(block) for block in distribution.needed(self._step))
        return self._holdings.lasting_failure if is_stuck else None

    def warn_if_leaving(self) -> None:
        """Tell a host that is asked to stop what that means for the others."""
        run_options = self._run_options
        distribution = self._distribution
        if self._has_warned or distribution is None or not (run_options.is_host and run_options.should_stop()):
            return
        self._has_warned = True
        has_friends = not {*distribution.friends}.isdisjoint(self._world.peers)
        if has_friends and not run_options.ends_run() and (lacking := distribution.lacking(self._step)):
            self._note(
                f"the others lack {size(self.order.bytes_of(lacking))} of the corpus: they will train on what they"
                " have, then save a checkpoint and wait for this machine to return"
            )

    def _show_wait(self, blocks: Sequence[int]) -> None:
        done, total = self._holdings.progress(blocks)
        verb = "tokenising" if self._holdings.is_origin else "receiving"
        text = f"{verb} this member's next shards of the corpus: {size(done)} of {size(total)}"
        fields: WaitingFields = {"step": self._step, "steps": self._job.run.steps, "text": text}
        self._run_options.tell(Report(kind="waiting", fields=fields))

    def _note(self, text: str) -> None:
        self._run_options.tell(Report(kind="note", fields={"step": self._step, "text": text}))
