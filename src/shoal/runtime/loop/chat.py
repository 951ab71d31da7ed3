"""Answers prompts on the workers of a run, between its steps or after the last one.

Any member, also a spare, takes prompts from its `Mailbox` and sends them to the leader. The leader makes all training
peers pause after the same step (`shoal.runtime.loop.stopping`) and tells them each request in a *round*. The first
pipeline replica generates the answers, and its last stage sends every token to the member that asked. Without prompts
nothing is sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from typing import Any, Protocol

from shoal.core.decisions import decide_at_leader, read, to_payload, validated
from shoal.core.world import Message, Peer, Tag, World
from shoal.errors import PeerError, PeerLost
from shoal.job import Job
from shoal.models.decoding import Prompt
from shoal.runtime.loop.served_model import ServedModel
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.generation import can_generate, generate, longest_context, problem_of
from shoal.runtime.step.pipeline import Pipeline

REQUEST = "chat-request"
REPLY = "chat-reply"
CANCEL = "chat-cancel"
ROUND = "chat-round"
PASS = "chat-pass"
POLL_S = 0.2
STREAMING_POLL_S = 0.02
LINGER_S = 1.0
"""How long the leader waits for another prompt before training goes on, or before an idle round."""
PAUSE_SHARE = 0.5
"""An answer is cut off after this share of ``run.wait_deadline``, since training waits for it."""
OPERATOR_GRAPH = "the run's stages execute an operator graph, which cannot generate text"


@dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    """One event of an answer.

    Args:
        index: of the prompt in its request.
        ending: the answer is complete: "end" (at a stop token), "length", or "time".
        error: no answer of the request gets a further token, for this reason.
        waiting: why the answer has not begun.
        step: the number of training steps that the answering model has done.
    """

    index: int = 0
    token: int | None = None
    ending: str = ""
    error: str = ""
    waiting: str = ""
    step: int = 0


class Mailbox(Protocol):
    """The requests of one member's user, one at a time."""

    def take(self) -> Sequence[Prompt]:
        """The prompts of the next request, if there is one, to which `reply` and `wanted` refer from now on."""
        ...

    def reply(self, reply: Reply) -> None: ...

    def wanted(self) -> bool:
        """Whether the user still waits for the answers."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class _ChatRequest:
    asker: Peer
    number: int
    prompts: tuple[Prompt, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Round:
    """The leader's decision: answer `request`; or else serving is `over`, or there is nothing to do."""

    request: _ChatRequest | None = None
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
        self._prompts: Sequence[Prompt] = ()  # of this member's own request
        self._ended = 0  # answers to them
        self._number = 0
        self._sent_to = None
        self._begun = False
        self._waiting = ""
        self._requests: dict[Peer, _ChatRequest] = {}  # at the leader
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
        self._requests = {}
        if self._prompts and self._sent_to is not None:
            self._pass_on(Reply(error=f"{error.peer} failed during the answer ({error.why})"))

    async def _listen(self) -> None:
        while True:
            await self._ask()
            await self._receive()
            leads = self._leader()[0] == self._world.me
            if leads and self._requests and self.stopping is not None and not self._paused:
                await self.stopping.pause()
            await self._world.sleep(STREAMING_POLL_S if self._prompts else POLL_S)

    async def _ask(self) -> None:
        """Send the user's request to the leader, and again if the leader changes before the answer begins."""
        if not self._prompts or not self._mailbox.wanted():
            self._prompts = self._mailbox.take()
            self._ended = 0
            self._sent_to = None
            self._begun = False
            self._waiting = ""
        if not self._prompts or self._begun:
            return
        leader, why = self._leader()
        if leader is None and why != self._waiting:
            self._waiting = why
            self._mailbox.reply(Reply(waiting=why))
        elif leader not in (None, self._sent_to):
            self._number = self._number + 1
            self._sent_to = leader
            request = _ChatRequest(asker=self._world.me, number=self._number, prompts=tuple(self._prompts))
            if leader == self._world.me:
                self._requests[leader] = request
            else:
                await self._send(leader, Tag(REQUEST), asdict(request))

    async def _receive(self) -> None:
        for message in await self._arrived(REQUEST):
            request = validated(
                message.source, message.tag, _ChatRequest, {**read(message, {}), "asker": message.source}
            )
            self._requests[message.source] = request
        for message in await self._arrived(REPLY):
            reply = validated(message.source, message.tag, Reply, read(message, {}))
            if not self._deliver(message.tag.step, reply) and not (reply.ending or reply.error):
                await self._send(message.source, Tag(CANCEL, message.tag.step), {})

    async def _arrived(self, kind: str) -> list[Message]:
        return [await self._world.recv(message.tag, source=message.source) for message in self._world.inbox(kind)]

    def _deliver(self, number: int, reply: Reply) -> bool:
        """Give `reply` to the user, if it belongs to the request that they wait for."""
        wanted = bool(self._prompts) and self._sent_to is not None and number == self._number
        if wanted := wanted and self._mailbox.wanted():
            self._pass_on(reply)
        return wanted

    def _pass_on(self, reply: Reply) -> None:
        self._mailbox.reply(reply)
        self._begun = True
        self._ended += bool(reply.ending)
        if reply.error or self._ended == len(self._prompts):
            self._prompts = ()

    async def _send(self, to: Peer, tag: Tag, body: Mapping[str, Any]) -> None:
        with suppress(PeerLost):  # it may have left or finished; the membership protocol notices failures
            await self._world.send(to, tag, to_payload(body, counted=False))

    # -------------------------------------------------------------------------------------- while training pauses

    async def answer_all(self, pipeline: Pipeline, step: int) -> None:
        """Answer the prompts that wait, for a limited time. All training peers call this after the same step."""
        until = self._world.now() + PAUSE_SHARE * self._job.run.wait_deadline
        self._paused = True
        try:
            while (decision := await self._round(pipeline.world, False, lambda _: self._world.now() > until)).request:
                await self._answer(pipeline, decision.request, step)
        finally:
            self._paused = False

    async def serve(
        self, pipeline: Pipeline, model: ServedModel, *, stop: bool, over: Callable[[set[Peer]], bool]
    ) -> bool:
        """One round after the last step, with at most one request. Returns whether serving goes on.

        Args:
            stop: this peer was asked to stop.
            over: whether serving ends if these peers were.
        """
        decision = await self._round(pipeline.world, stop, over)
        if decision.request is not None:
            with model.installed():
                await self._answer(pipeline, decision.request, model.step)
        return not decision.over

    async def _round(self, among: World, stop: bool, over: Callable[[set[Peer]], bool]) -> _Round:
        world = self._world
        peers = among.peers
        self._rounds = self._rounds + 1 if world.members.epoch == self._epoch else 0
        self._epoch = world.members.epoch
        until = world.now() + LINGER_S
        while world.me == peers[0] and not self._requests and not stop and world.now() < until:
            await world.sleep(STREAMING_POLL_S)

        def decide(reports: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
            if over({peer for peer, report in zip(peers, reports, strict=True) if report.get("stop")}):
                return asdict(_Round(over=True))
            oldest = next(iter(self._requests), "")
            return asdict(_Round(request=self._requests.pop(oldest, None)))

        tag = Tag(ROUND, part=(self._epoch, self._rounds))
        decided = await decide_at_leader(among, peers, tag, {"stop": bool(stop)}, decide, counted=False)
        return validated(peers[0], tag, _Round, decided)

    async def _answer(self, pipeline: Pipeline, request: _ChatRequest, step: int) -> None:
        world = self._world
        route = pipeline.routes[0]
        prompts = request.prompts
        assert pipeline.loaded is not None
        if refusal := next(filter(None, (self._refusal(pipeline, prompt) for prompt in prompts)), ""):
            if world.me == pipeline.world.peers[0]:
                await self._reply(request, Reply(error=refusal))
            return
        until = world.now() + PAUSE_SHARE * self._job.run.wait_deadline
        ended = set[int]()
        is_wanted = True

        async def drawn(written: Mapping[int, Sequence[int]]) -> bool:
            nonlocal is_wanted
            is_late = world.now() > until
            for index, tokens in written.items():
                if ending := prompts[index].ending(tokens) or ("time" if is_late else ""):
                    ended.add(index)
                is_wanted &= await self._reply(request, Reply(index=index, token=tokens[-1], ending=ending, step=step))
            cancelled = {(message.source, message.tag.step) for message in await self._arrived(CANCEL)}
            is_wanted &= (request.asker, request.number) not in cancelled
            if is_late:
                for index in sorted({*range(len(prompts))} - ended):
                    await self._reply(request, Reply(index=index, ending="time", step=step))
            return is_wanted and not is_late

        tag = Tag(PASS, step, (self._epoch, self._rounds))
        peers = pipeline.world.peers
        answers = await generate(pipeline, pipeline.loaded.model, prompts, tag, route=route, peers=peers, drawn=drawn)
        if problem := problem_of(answers):
            await self._reply(request, Reply(error=f"the model failed on {world.me} ({problem})"))

    def _refusal(self, pipeline: Pipeline, prompt: Prompt) -> str:
        assert pipeline.loaded is not None
        if not can_generate(pipeline.routes[0]):
            return OPERATOR_GRAPH
        if prompt.base and self._job.model.adapt.name == "none":
            return "the run trains all weights, so its workers do not hold the base model"
        if min(prompt.context, len(prompt.ids) + prompt.max_tokens) > (longest := longest_context(self._job)):
            return f"the run's workers take at most {longest:,} tokens"
        if not all(0 <= token < (pipeline.loaded.corpus.vocab or 0) for token in prompt.ids):
            return "the prompt has tokens that are not in the run's vocabulary"  # on a GPU they would be fatal
        return ""

    async def _reply(self, request: _ChatRequest, reply: Reply) -> bool:
        """Returns false if the answer is known to be unwanted."""
        if request.asker == self._world.me:
            return self._deliver(request.number, reply)
        await self._send(request.asker, Tag(REPLY, request.number), asdict(reply))
        return request.asker in self._world.present
