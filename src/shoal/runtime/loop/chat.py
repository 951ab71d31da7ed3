"""Answers prompts on the workers of a run, between its steps or after the last one.

Any member, also a spare, takes prompts from its `Mailbox` and sends them to the leader. The leader makes all training
peers pause after the same step (`shoal.runtime.loop.stopping`) and tells them the new requests in a *round*. They
generate (`shoal.runtime.loop.chat_session`), and the last stage sends every token to the member that asked. When
another request arrives, the leader asks that stage for the next round. Without prompts nothing is sent.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, Protocol

from shoal.core.constraints import Constraints
from shoal.core.decisions import decide_at_leader, read, to_payload, validated
from shoal.core.prompts import tokenizer_of
from shoal.core.world import Message, Peer, Tag, World
from shoal.errors import PeerError, PeerLost
from shoal.job import Job
from shoal.models.generation.decoding import Prompt
from shoal.runtime.loop.chat_session import PAUSE_SHARE, ChatRequest, ChatSession, Reply
from shoal.runtime.loop.served_model import ServedModel
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.pipeline import Pipeline

REQUEST = "chat-request"
REPLY = "chat-reply"
CANCEL = "chat-cancel"
ROUND = "chat-round"
BREAK = "chat-break"
PASS = "chat-pass"
POLL_S = 0.2
STREAMING_POLL_S = 0.02
LINGER_S = 1.0
"""How long the leader waits for another prompt before training goes on, or before an idle round."""


class UserRequest(Protocol):
    """One request of a member's user."""

    @property
    def prompts(self) -> Sequence[Prompt]: ...

    def reply(self, reply: Reply) -> None: ...

    def wanted(self) -> bool:
        """Whether the user still waits for the answers."""
        ...


class Mailbox(Protocol):
    def take(self) -> UserRequest | None:
        """The next request that has not been taken, if there is one."""
        ...


@dataclass(slots=True)
class _OwnRequest:
    """The progress of a request of this member's user."""

    request: UserRequest
    unfinished: int
    sent_to: Peer | None = None
    has_begun: bool = False
    waiting: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Round:
    """The leader's decision: begin to answer `requests`. If it `is_last`, no others join. Serving may be `over`."""

    requests: tuple[ChatRequest, ...] = ()
    is_last: bool = False
    over: bool = False


class Chat:
    """One member's part in answering prompts. Either all members of a run have one, or none.

    Args:
        leader: returns the first of the peers that train, or None and the reason why none does.
    """

    def __init__(self, world: World, job: Job, mailbox: Mailbox, leader: Callable[[], tuple[Peer | None, str]]) -> None:
        self._world = world
        self._job = job
        self._mailbox = mailbox
        self._leader = leader
        self.stopping: Stopping | None = None
        """That of the current epoch, in which this member trains."""
        self._constraints = Constraints(partial(tokenizer_of, job))
        self._own = dict[int, _OwnRequest]()  # by number
        self._numbers = itertools.count(1)
        self._requests = list[ChatRequest]()  # at the leader
        self._last_stage: Peer | None = None  # while it generates, and has not been asked for a round
        self._cancelled = set[tuple[Peer, int]]()
        self._rounds = self._epoch = 0
        self._paused = False

    # ------------------------------------------------------------------------------------------- in the background

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Pass prompts on and replies back while entered."""
        task = self._world.spawn(self._listen(), "chat")
        try:
            yield
        finally:
            task.cancel()

    def interrupted(self, error: PeerError) -> None:
        """A member's failure has ended all work in progress."""
        self.stopping = None
        self._requests = []
        for number, own in list(self._own.items()):
            if own.sent_to is not None:
                self._deliver(number, Reply(error=f"{error.peer} failed during the answer ({error.why})"))

    async def _listen(self) -> None:
        while True:
            await self._ask()
            await self._receive()
            if self._requests and self._leader()[0] == self._world.me:
                await self._call_round()
            await self._world.sleep(STREAMING_POLL_S if self._own or self._last_stage else POLL_S)

    async def _call_round(self) -> None:
        if (last_stage := self._last_stage) is not None and last_stage != self._world.me:
            self._last_stage = None
            await self._send(last_stage, Tag(BREAK), {})
        elif self.stopping is not None and not self._paused:
            await self.stopping.pause()

    async def _ask(self) -> None:
        """Send the user's requests to the leader, and again if the leader changes before an answer begins."""
        self._own = {number: own for number, own in self._own.items() if own.request.wanted()}
        while request := self._mailbox.take():
            self._own[next(self._numbers)] = _OwnRequest(request, len(request.prompts))
        for number, own in list(self._own.items()):
            if own.has_begun or number not in self._own:
                continue
            leader, why = self._leader()
            if leader is None and why != own.waiting:
                own.waiting = why
                own.request.reply(Reply(waiting=why))
            elif leader is not None and leader != own.sent_to:
                await self._submit(self._own.pop(number), leader)

    async def _submit(self, own: _OwnRequest, leader: Peer) -> None:
        """Under a new number, so that replies through an earlier leader are not taken for these."""
        request = ChatRequest(asker=self._world.me, number=next(self._numbers), prompts=tuple(own.request.prompts))
        own.sent_to = leader
        self._own[request.number] = own
        if leader == self._world.me:
            self._requests.append(request)
        else:
            await self._send(leader, Tag(REQUEST), asdict(request))

    async def _receive(self) -> None:
        for message in await self._arrived(REQUEST):
            fields = {**read(message, {}), "asker": message.source}
            self._requests.append(validated(message.source, message.tag, ChatRequest, fields))
        for message in await self._arrived(REPLY):
            reply = validated(message.source, message.tag, Reply, read(message, {}))
            if not self._deliver(message.tag.step, reply) and not (reply.ending or reply.error):
                await self._send(message.source, Tag(CANCEL, message.tag.step), {})

    async def _arrived(self, kind: str) -> list[Message]:
        return [await self._world.recv(message.tag, source=message.source) for message in self._world.inbox(kind)]

    def _deliver(self, number: int, reply: Reply) -> bool:
        """Give `reply` to the user, if it belongs to a request that they wait for."""
        own = self._own.get(number)
        if own is None or not own.request.wanted():
            return False
        own.request.reply(reply)
        own.has_begun = True
        own.unfinished -= bool(reply.ending)
        if reply.error or not own.unfinished:
            del self._own[number]
        return True

    async def _send(self, to: Peer, tag: Tag, body: Mapping[str, Any]) -> None:
        with suppress(PeerLost):  # it may have left or finished; the membership protocol notices failures
            await self._world.send(to, tag, to_payload(body, counted=False))

    # -------------------------------------------------------------------------------------- while training pauses

    async def answer_all(self, pipeline: Pipeline, step: int) -> None:
        """Answer the prompts that wait, for a limited time. All training peers call this after the same step."""
        await self._answer(pipeline, ServedModel(step), lambda: False, lambda _: False, lingers=True)

    async def serve(
        self, pipeline: Pipeline, model: ServedModel, *, stop: Callable[[], bool], over: Callable[[set[Peer]], bool]
    ) -> bool:
        """After the last step, answer until no prompt is left, for a limited time. Returns whether serving goes on.

        Args:
            stop: whether this peer was asked to stop.
            over: whether serving ends if these peers were.
        """
        return not (await self._answer(pipeline, model, stop, over, lingers=False)).over

    async def _answer(
        self,
        pipeline: Pipeline,
        model: ServedModel,
        stop: Callable[[], bool],
        over: Callable[[set[Peer]], bool],
        *,
        lingers: bool,
    ) -> _Round:
        """Alternate rounds and passes, and return the last round. If it `lingers`, that is one without requests."""
        until = self._world.now() + PAUSE_SHARE * self._job.run.wait_deadline
        session = None
        self._paused = True
        try:
            while True:
                is_idle = session is None or session.is_idle
                if is_idle and not stop():
                    await self._await_request(pipeline.world)
                decision = await self._round(pipeline.world, stop(), over, until)
                if is_idle and not decision.requests:
                    return decision
                session = session or ChatSession(pipeline, model.step, self._constraints, self._reply)
                await self._write(session, model, decision)
                if decision.is_last or (session.is_idle and not lingers):
                    return decision
        finally:
            self._paused = False
            self._last_stage = None
            self._cancelled.clear()

    async def _await_request(self, among: World) -> None:
        until = among.now() + LINGER_S
        while among.me == among.peers[0] and not self._requests and among.now() < until:
            await among.sleep(STREAMING_POLL_S)

    async def _round(self, among: World, stop: bool, over: Callable[[set[Peer]], bool], until: float) -> _Round:
        world = self._world
        peers = among.peers
        self._rounds = self._rounds + 1 if world.members.epoch == self._epoch else 0
        self._epoch = world.members.epoch

        def decide(reports: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
            is_over = over({peer for peer, report in zip(peers, reports, strict=True) if report.get("stop")})
            if is_over or world.now() > until:
                return asdict(_Round(is_last=True, over=is_over))
            requests = tuple(self._requests)
            self._requests.clear()
            return asdict(_Round(requests=requests))

        tag = Tag(ROUND, part=(self._epoch, self._rounds))
        decided = await decide_at_leader(among, peers, tag, {"stop": bool(stop)}, decide, counted=False)
        return validated(peers[0], tag, _Round, decided)

    async def _write(self, session: ChatSession, model: ServedModel, decision: _Round) -> None:
        async def should_break() -> bool:
            has_requests = bool(self._requests) and self._leader()[0] == self._world.me
            return (bool(await self._arrived(BREAK)) or has_requests) and not decision.is_last

        for request in decision.requests:
            await session.admit(request)
        self._last_stage = session.last_stage
        with model.installed():
            await session.write(Tag(PASS, model.step, (self._epoch, self._rounds)), should_break)
        self._last_stage = None

    async def _reply(self, request: ChatRequest, reply: Reply) -> bool:
        """Returns false if the answer is known to be unwanted."""
        if request.asker == self._world.me:
            return self._deliver(request.number, reply)
        await self._send(request.asker, Tag(REPLY, request.number), asdict(reply))
        self._cancelled |= {(message.source, message.tag.step) for message in await self._arrived(CANCEL)}
        return request.asker in self._world.present and (request.asker, request.number) not in self._cancelled
