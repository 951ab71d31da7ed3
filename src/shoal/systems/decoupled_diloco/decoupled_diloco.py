"""Decoupled DiLoCo: outer steps merge a quorum of workers in the background, so stragglers hold up no one.

Use it for workers that are slow, freeze, join or leave. For each fragment, every H steps:

    d_i     = C(theta - x_i + e_i)                   worker i's delta, with error feedback e_i
    w_i     = tokens_i · tokens_i / steps_i          its weight
    merged  = sum_i w_i d_i / sum_i w_i              over the workers that reported in time
    theta  <- the outer optimizer's step with `merged`
    x_i    <- keep x_i + (1 - keep) theta            `overlap` steps later, without waiting

A round closes once a quorum has reported and the overlapped time is used up. A late worker counts in the next round
with all its progress, and applies any rounds that it missed. Every worker holds identical copies of theta and the outer
optimizer's state, and receives all contributions, or their merge if that is smaller. Radial-directional averaging (RDA)
replaces the mean, per tensor, by ``(sum w |d| / sum w) · unit(sum w unit(d))``; a robust `mean` turns it off.

Evaluations, checkpoints and the end of the run wait for all workers. Pipelines need ``catch_up = false``. With
``overlap = 0``, a full quorum and ``merge = "mean"`` it is `diloco`.

Source: "Decoupled DiLoCo for Resilient Distributed Pre-training", 2026. There, dedicated machines hold theta and close
the rounds; here each worker does so for some of the buckets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Literal

import torch
from pydantic import Field
from torch import Tensor

from shoal.compress import parse
from shoal.core.decisions import decide_at_leader
from shoal.core.state import Block
from shoal.core.world import Key, Message, Payload, Peer, Tag, Task, dense, only_bytes, patiently
from shoal.errors import BadMessage
from shoal.mixing._encoding import BucketCodec, CodecName, with_tail
from shoal.mixing._merge import NUMBERS, Merge
from shoal.mixing._protocol import Context, Traits
from shoal.systems.diloco import diloco
from shoal.systems.diloco.diloco import ANCHOR
from shoal.systems.shared.quorum_rounds import (
    CONTRIBUTION,
    MERGED,
    ROUND,
    BucketProgress,
    LeadTracker,
    Snapshot,
    Syncer,
    counted,
    grace,
    join_contributions,
    parse_round,
    split_contributions,
    until,
)

RESIDUAL = "decoupled-diloco.memory"


class Options(diloco.Options):
    period: int = Field(
        default=24,
        ge=1,
        description="H, the inner steps between a fragment's outer steps. Raise it if workers wait for the network;"
        " lower it if the loss suffers.",
    )
    outer_momentum: float = Field(
        default=0.5,
        ge=0,
        lt=1,
        description="Outer momentum. Lower it if the loss jumps after outer steps; raise it in long runs.",
    )
    fragments: int | None = Field(
        default=None,
        ge=1,
        description="Parts of the model whose outer steps are staggered (default: one per bucket, at most `period`).",
    )
    pattern: Literal["strided", "sequential", "even"] = Field(
        default="even", description="How buckets are assigned to fragments; see `diloco`."
    )
    overlap: int = Field(
        default=2,
        ge=0,
        description="Steps after which a round's result is applied, if it has arrived. Raise it if workers often miss"
        " rounds; with 0, all wait for the result.",
    )
    codec: CodecName = Field(
        default="int4",
        description='Codec for the deltas, with error feedback. Use "top-signs/128" on the slowest links.',
    )
    quorum: int | None = Field(
        default=None,
        ge=1,
        description="Workers that must report before a round closes (default: more than half). Lower it if rounds are"
        " rare because many workers are slow or absent.",
    )
    merge: Literal["rda", "mean"] = Field(
        default="rda",
        description='"rda" preserves the norm of deltas that point in different directions; "mean" is the plain mean.'
        ' Use "mean" if the loss jumps after outer steps.',
    )
    plain: tuple[str, ...] = Field(
        default=("*emb*", "*wte*", "*wpe*"),
        description="Name patterns (* matches anything) of parameters that always use the plain mean. Embeddings do,"
        " because few workers use each row.",
    )
    catch_up: bool = Field(
        default=True,
        description="Let a worker that is two or more steps behind the fastest skip those steps. Otherwise all run"
        " every step, and wait for the slowest at the end.",
    )

    @property
    def not_in_a_loop(self) -> dict[str, str]:
        """Option → why the wrapper cannot support its value."""
        asked = self.catch_up and "catch_up" in self.model_fields_set
        return {"catch_up": "a training loop cannot skip steps"} if asked else {}


class DecoupledDiLoCo(diloco.DiLoCo):
    """State per bucket: theta and the outer momentum, equal on all workers, and the error-feedback residual."""

    traits = Traits(
        rests=True,
        lends=True,
        asynchronous=True,
        alone=True,
        weighs=True,
        vectors=4,
        reforms=True,
        common=(ANCHOR, diloco.MOMENTUM),
    )
    kind = Options

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        assert isinstance(self.options, Options)
        self._rounds = self.options
        self.traits = traits(self.options)
        self._codec = BucketCodec(self.world, parse(self.options.codec))
        self._merge = Merge(self._codec, self.guard, rda=self._rounds.merge == "rda", plain=self._rounds.plain)
        self._own = {block.key: BucketProgress() for block in self.blocks}
        self._owed = set[Key]()  # buckets whose due round did not happen because of a failure
        self._by_name = {block.spec.name: block for block in self.blocks}
        self._syncers = {
            block.key: self._syncer(block) for block in self.blocks if self._syncer_of(block) == self.world.me
        }
        self._serving: list[Task[None]] = []
        self._closed = {key: list[Message]() for key in self._syncers}
        """Rounds that this worker has closed but not yet processed."""
        self._round_closed = asyncio.Event()
        self._sends: list[Task[None]] = []
        self._lead = LeadTracker(2 * self.options.period)
        self._rests = self.options.catch_up and context.local_step is None
        self._resume_at = 0
        self._done = 0
        self._tokens = 0.0
        self._weighed = -1
        self._step_s = 0.0  # this worker's last step
        self._began = 0.0
        self._settled = 0

    def coded_sum(self, name: str) -> None:
        """Deltas are never summed in transit."""

    def _syncer_of(self, block: Block) -> Peer:
        """The syncer of `block`; fragments are assigned to peers round-robin."""
        peers = block.owners.peers
        return peers[self._fragment[block.key] % len(peers)]

    def _syncer(self, block: Block) -> Syncer:
        n = len(block.owners.peers)
        quorum = self._rounds.quorum

        def wait_s(quorum_s: float) -> float:
            paces = [pace for pace in (self._lead.step_s, self._step_s) if pace]
            hidden_s = self._rounds.overlap * min(paces, default=0.0)
            return grace(hidden_s=hidden_s, quorum_s=quorum_s, travel_s=self._travel_s(block))

        def broadcast(number: int, steps: int, contributions: Sequence[Message]) -> None:
            self._sends = [task for task in self._sends if not task.done()]
            self._sends.append(self.world.spawn(self._send_result(block, number, steps, contributions), ROUND))

        chosen = n // 2 + 1 if quorum is None else quorum
        return Syncer(self.world, block, quorum=chosen, wait_s=wait_s, broadcast=broadcast)

    def _travel_s(self, block: Block) -> float:
        """Seconds for a contribution to reach this syncer and for the result to reach all workers."""
        links = [self.world.link(peer) for peer in block.owners.peers if peer != self.world.me]
        contribution_bytes = self._size(block).nbytes
        n = len(links) + 1
        result = min(n * contribution_bytes, block.numel * block.g.element_size())
        return max(
            (
                2 * link.latency_s + (contribution_bytes + (n - 1) * result) / link.bandwidth_bytes_per_s
                for link in links
            ),
            default=0.0,
        )

    def _size(self, block: Block) -> Payload:
        """A payload of a contribution's size, without values."""
        body = self._codec.size(block.numel, block.g.dtype)
        return only_bytes(body.nbytes + NUMBERS.nbytes, body.codec)

    # ------------------------------------------------------------------------------------------------- steps

    async def begin(self, t: int) -> int | None:
        if not self._opened:
            self._owed = {block.key for block in self.blocks if t - _last_round(block, t) >= self.options.period}
            await super().begin(t)
            self._serving = [self.world.spawn(syncer.serve(), CONTRIBUTION) for syncer in self._syncers.values()]
        if self._rests and t >= self._resume_at:
            behind = self._lead.steps - t
            behind = self.world.decide("steps behind", behind if behind > 1 else 0)
            self._resume_at = t + behind
            if behind:
                self._skip(t, t + behind)
        if t < self._resume_at:
            return None
        self._began = self.world.now()
        return t

    def _skip(self, t: int, to: int) -> None:
        """Skip steps `t` to `to` - 1, but still contribute to rounds that fall due in them."""
        self.world.event("skip", step=t, steps=to - t)
        for block in self.blocks:
            due = max((each for each in range(t, to) if self._due(block, each)), default=None)
            if due is not None and self._own[block.key].pending is None:
                self._contribute(block, due)

    async def update(self, block: Block, t: int) -> None:
        if self._weighed != t:
            self._weighed = t
            self._tokens += await self.compute("weigh", block.weight, 0.0, timing=1.0)
        scale = await self.gate.scale(block, t)
        pending = self._own[block.key].pending
        if pending is not None:
            await pending  # it reads the parameters
        await self.step(block, scale=scale)

    async def end(self, t: int) -> None:
        if t < self._resume_at:
            return
        self._done += 1
        self._step_s = self.world.now() - self._began
        await self._poll()
        for block in self.blocks:
            own = self._own[block.key]
            if own.pending is None or t >= own.sent_at + self._rounds.overlap:
                await self._apply_rounds(block)
            if own.pending is None and (own.missed or self._is_due_or_owed(block, t)):
                self._contribute(block, t)
        if not self._rounds.overlap:
            # Listed first, because a bucket's result may arrive during the wait for another's.
            requested = [block for block in self.blocks if self._requests_round(block, t)]
            for block in requested:
                await self._wait_for(block, block.shared_version + 1)
                await self._apply_rounds(block)

    def _requests_round(self, block: Block, t: int) -> bool:
        """Whether a round of `block` is due, and no worker further ahead has requested it."""
        return self._is_due_or_owed(block, t) and self._own[block.key].requested_at <= t

    def _is_due_or_owed(self, block: Block, t: int) -> bool:
        return self._due(block, t) or block.key in self._owed

    def _contribute(self, block: Block, t: int) -> None:
        """Start sending the delta up to step `t` to the syncer."""
        own = self._own[block.key]
        own.sent_at = t
        own.sent = (self._done, self._tokens)
        own.missed = False
        own.sent_count = own.sent_count + 1
        numbers = torch.tensor([b - a for a, b in zip(own.counted, own.sent, strict=True)], dtype=NUMBERS.dtype)
        version = block.shared_version if self._requests_round(block, t) else -1
        tag = Tag(f"{CONTRIBUTION} {block.spec.name}", t + 1, (version,))
        own.pending = self.world.spawn(self._send_delta(block, tag, numbers), CONTRIBUTION)

    async def _send_delta(self, block: Block, tag: Tag, numbers: Tensor) -> Snapshot:
        pack = partial(self._pack, block, tag.step - 1, numbers)
        body, snapshot = await self.compute(
            CONTRIBUTION, pack, 8.0 * block.nbytes, timing=(self._size(block), Snapshot(block.g, None))
        )
        syncer = self._syncers.get(block.key)
        if syncer is not None:
            syncer.record(Message(self.world.me, tag, body))
        else:
            self._sends = [task for task in self._sends if not task.done()]
            self._sends.append(self.world.spawn(self.world.send(self._syncer_of(block), tag, body), CONTRIBUTION))
        return snapshot

    def _pack(self, block: Block, t: int, numbers: Tensor) -> tuple[Payload, Snapshot]:
        state = block.mixing_state
        residual = None
        wanted = state[ANCHOR] - block.x
        if RESIDUAL in state:
            wanted.add_(state[RESIDUAL])
        body = self._codec.pack(block, wanted, t)
        if not self._codec.codec.lossless:
            residual = block.layout.clear_padding(wanted.sub_(self._codec.unpack(body, wanted)))
        snapshot = Snapshot(block.x.to(wanted.dtype, copy=True), residual)
        return with_tail(body, numbers), snapshot

    # ------------------------------------------------------------------------------------------------ rounds

    async def _send_result(self, block: Block, number: int, steps: int, contributions: Sequence[Message]) -> None:
        """Broadcast the result of a round that this worker has closed."""
        peers = block.owners.peers
        me = self.world.me
        contributors = tuple(peers.index(message.source) for message in contributions)
        body = join_contributions(contributions, self._codec.codec.name)
        if body.nbytes > block.numel * block.g.element_size():
            merge = partial(self._merge, block, contributions)
            touched = (len(contributions) + 2.0) * block.nbytes
            total = dense(await self.compute(ROUND, merge, touched, timing=block.g))
            body = Payload(total.tensors, total.nbytes, MERGED)
        part = block.spec.name, steps, contributors
        if self.world.open:
            part = *part, tuple(message.tag.step for message in contributions)
        message = Message(me, Tag(ROUND, number, part), body)
        sends = [self.world.spawn(self.world.send(p, message.tag, body), ROUND) for p in peers if p != me]
        self._closed[block.key].append(message)
        self._round_closed.set()
        for send in sends:
            await send

    async def _poll(self) -> None:
        """Collect the rounds that have closed so far."""
        for _ in range(self.world.decide("rounds heard of", len(self.world.inbox(ROUND)))):
            self._record_round(await self.world.recv_any(ROUND))
        for key, closed in self._closed.items():
            await self._take_closed(key, self.world.decide(f"closed {key[0]}", len(closed)))
        if any(len(own.rounds) > 1 for own in self._own.values()):
            self._lead.pause()  # a backlog: arrival times do not reflect the others' pace

    async def _take_closed(self, key: Key, count: int) -> None:
        closed = self._closed[key]
        await until(self._round_closed, lambda: len(closed) >= count, self.world.me, f"a round of {key[0]}")
        for _ in range(count):
            self._record_round(closed.pop(0))

    def _record_round(self, message: Message) -> None:
        name, steps, _ = parse_round(message)
        if name not in self._by_name:
            raise BadMessage(
                message.source, message.tag.step, f"{ROUND}: for {name!r}, which this worker does not hold"
            )
        if message.source not in self._by_name[name].owners.peers:  # closed by a former member, among other peers
            return
        own = self._own[self._by_name[name].key]
        own.rounds[message.tag.step] = message
        own.requested_at = max(own.requested_at, steps)
        self._lead.record(steps, self.world.now())

    async def _wait_for(self, block: Block, number: int) -> None:
        """Wait for the result of round `number` of `block`."""
        while block.shared_version < number and number not in self._own[block.key].rounds:
            if block.key in self._syncers:
                await self._take_closed(block.key, 1)
            else:
                self._record_round(await patiently(lambda: self.world.recv_any(ROUND)))

    def merged(self, done: int, peer: Peer) -> int:
        """Up to the last round that counted `peer`, taking the minimum over buckets."""
        return min((block.merged.get(peer, 0) for block in self.blocks), default=0)

    async def _apply_rounds(self, block: Block) -> None:
        """Apply the received rounds of `block`, in order."""
        own = self._own[block.key]
        while (message := own.rounds.pop(block.shared_version + 1, None)) is not None:
            snapshot = None if own.pending is None else await own.pending
            contributors = parse_round(message)[2]
            if self.world.open:
                block.merged |= {
                    block.owners.peers[k]: steps for k, steps in zip(contributors, counted(message), strict=True)
                }
                self._owed.discard(block.key)
            counts = block.owners.peers.index(self.world.me) in contributors
            late = self._done - own.sent[0] > self._rounds.overlap
            take = partial(self._outer_step, block, message, snapshot, counts=counts, late=late)
            await self.compute("outer", take, (8.0 + len(contributors)) * block.nbytes)
            if not self.world.numeric:
                block.shared_version += 1
            if counts:
                own.pending = None
                own.counted = own.sent
            own.missed = own.pending is None and not counts

    def _outer_step(
        self, block: Block, message: Message, snapshot: Snapshot | None, *, counts: bool, late: bool
    ) -> None:
        """Take the outer step, keeping the local progress that has not been counted yet."""
        state = block.mixing_state
        x = block.x.to(block.g.dtype)
        before = state[ANCHOR]
        mine = x - (snapshot.x if snapshot is not None and counts else before)
        if snapshot is not None and not counts:
            snapshot.x.sub_(before)
        elif snapshot is not None and snapshot.residual is not None:
            state[RESIDUAL] = snapshot.residual
        anchor = self.advance(block, self._result(block, message))
        if snapshot is not None and not counts:
            snapshot.x.add_(anchor)
        block.step(mine.add_(anchor) if late or not counts else torch.lerp(anchor, x, self._rounds.kept), 0.0)

    def _result(self, block: Block, message: Message) -> Tensor:
        """The merged delta of a round."""
        if message.body.codec == MERGED:
            return message.one(block.g).clone()
        return self._merge(block, split_contributions(message, block.owners.peers))

    # ---------------------------------------------------------------------------------------------- draining

    async def settle(self) -> None:
        await self._drain(last=False)

    async def leave(self) -> None:
        await self._drain(last=True)

    async def _drain(self, *, last: bool) -> None:
        """Wait for all workers, and apply the remaining rounds."""
        self._settled += 1
        for own in self._own.values():
            if own.pending is not None:
                await own.pending
        for peers in sorted({block.owners.peers for block in self.blocks}):
            blocks = [block for block in self.blocks if block.owners.peers == peers]
            await self._agree(peers, blocks, last=last)
        for task in self._sends:
            await task
        self._sends.clear()
        self._lead.pause()

    async def _agree(self, peers: Sequence[Peer], blocks: Sequence[Block], *, last: bool) -> None:
        world = self.world
        part = (blocks[0].spec.name,)
        times = torch.tensor([[self._own[block.key].sent_count for block in blocks]])
        like = times.new_empty(len(peers), len(blocks))
        sent_counts = await decide_at_leader(
            world, peers, Tag("said", self._settled, part), times, torch.cat, answer=like, patient=True
        )
        closed = torch.zeros(len(blocks), dtype=torch.int64)
        for k, block in enumerate(blocks):
            if block.key in self._syncers:
                counts = dict(zip(peers, sent_counts[:, k].tolist(), strict=True)) if world.numeric else {}
                await self._syncers[block.key].drain(counts)
                closed[k] = self._syncers[block.key].round
        if last:
            for serving in self._serving:
                serving.cancel()
        rounds = await decide_at_leader(
            world,
            peers,
            Tag("closed", self._settled, part),
            closed,
            lambda all_: torch.stack(all_).amax(0),
            patient=True,
        )
        for block, number in zip(blocks, rounds.tolist(), strict=True):
            for each in range(block.shared_version + 1, number + 1):
                await self._wait_for(block, each)
            await self._apply_rounds(block)


def _last_round(block: Block, t: int) -> int:
    """The steps that its last round has covered: 0 before the first, and `t` if that is not known."""
    return max(block.merged.values(), default=t if block.shared_version else 0)


def traits(options: Options | None) -> Traits:
    """Workers skip steps only with `catch_up`, and never wait for each other only with `overlap`."""
    if options is None:
        return DecoupledDiLoCo.traits
    return replace(DecoupledDiLoCo.traits, rests=options.catch_up, alone=options.overlap > 0)


kind = "mixing"
strategy = DecoupledDiLoCo
