"""Gets the rewards of answers: on this machine, or from a member whose owner has named the reward functions.

Only sample numbers and tokens go there, and only numbers come back. A member whose function would execute those
tokens as a program does not take part.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import cached_property, partial
from typing import Any

from pydantic import FiniteFloat, NonNegativeInt

from shoal.core import loading
from shoal.core.decisions import LONG_WAIT_S, read, to_payload, validated
from shoal.core.prompts import Prompting, prompting
from shoal.core.world import Message, Peer, Tag, Work, World, patiently
from shoal.data.tasks.prompts import described, record_of, tools_of
from shoal.data.tasks.store import Rows
from shoal.errors import BadMessage, PeerLost, UserError
from shoal.job import Job
from shoal.rewards.execution import executes_answers
from shoal.rewards.functions import RewardFailed, RewardFunctions, weighted_sums
from shoal.rewards.process import Call
from shoal.utils.text import printable

REQUEST = "answers"
REPLY = "rewards"
SCORING = Work("reward", lane="serve", slow=True)
Rewards = list[list[float | None]]
"""For each prompt and answer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Answers:
    """For each of these samples of the training or the held-out set, its number and the tokens of its answers."""

    step: int
    train: bool
    groups: list[tuple[NonNegativeInt, list[list[NonNegativeInt]]]]


@dataclass(frozen=True, slots=True)
class Scores:
    """None if a reward function has failed."""

    rewards: list[list[FiniteFloat | None]] | None


def rewards_in(message: Message, answers: Answers) -> Rewards | None:
    """Read `Scores`. Raises `BadMessage` unless they fit the `answers`."""
    rewards = validated(message.source, message.tag, Scores, read(message, {})).rewards
    if rewards is not None and [*map(len, rewards)] != [len(group) for _, group in answers.groups]:
        raise BadMessage(message.source, answers.step, f"{message.tag.kind}: not one for each answer")
    return rewards


class Scoring:
    """One worker's access to the rewards, over all its epochs.

    Args:
        owners: gives the present members that run the reward functions.
    """

    def __init__(self, world: World, job: Job, owners: Callable[[], Sequence[Peer]] = tuple) -> None:
        if job.grpo.remote_functions and not world.open:
            hint = f"write true if you trust {', '.join(job.grpo.functions)}"
            raise UserError("no other machine could compute the rewards", key="grpo.run_functions", hint=hint)
        self._world = world
        self._job = job
        self._owners = owners
        self._functions = RewardFunctions(job.base, job.grpo.deadline)
        self._numbers = itertools.count()
        self.failure = ""
        """What a reward function has done wrong on this machine. None is called after that."""

    @cached_property
    def _corpus(self) -> Any:
        return loading.load_corpus(self._job)

    @cached_property
    def prompting(self) -> Prompting:
        """The first use loads the tokenizer, so it belongs into a computation."""
        return prompting(self._job, self._corpus)

    async def rewards(self, answers: Answers) -> Rewards | None:
        """None if no member can compute them."""
        world = self._world
        if not self._job.grpo.remote_functions:
            return await world.run(partial(self._compute, answers), SCORING)
        for owner in sorted(self._owners(), key=lambda peer: world.link(peer).latency_s):
            part = (next(self._numbers),)
            await world.send(owner, Tag(REQUEST, answers.step, part), to_payload(asdict(answers)))
            reply = await world.recv(Tag(REPLY, answers.step, part), source=owner, within=LONG_WAIT_S)
            if (rewards := rewards_in(reply, answers)) is not None:
                return rewards
        return None

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Score the answers of other members while entered."""
        settings = self._job.grpo
        is_owner = self._world.open and settings.functions and settings.run_functions
        task = self._world.spawn(self._serve(), "scoring") if is_owner else None
        try:
            yield
        finally:
            if task is not None:
                task.cancel()

    def close(self) -> None:
        self._functions.close()

    async def _serve(self) -> None:
        world = self._world
        await world.run(self._check_functions, SCORING)
        while True:
            request = await patiently(partial(world.recv_any, REQUEST))
            rewards = await world.run(partial(self._compute_requested, request), SCORING)
            tag = Tag(REPLY, request.tag.step, request.tag.part)
            with suppress(PeerLost):
                await world.send(request.source, tag, to_payload({"rewards": rewards}), priority=1)

    def _check_functions(self) -> None:
        """Set `failure` if other members could run code on this machine through a reward function."""
        state = trainer_state(self._job, 0, len(self._corpus.train))

        def call_with(text: str) -> Call:
            tokens = [*self._corpus.encode(text), *self._corpus.tokenizer.end]
            call = call_for(self.prompting, self._corpus.train[0], [tokens], state)
            return replace(call, texts=[text])  # a tokenizer may lack its characters

        for name in self._job.grpo.functions:
            if executes_answers(self._functions, name, call_with):
                self.failure = f"{name} executes answers outside a sandbox, so other members could run code here"

    def _compute_requested(self, request: Message) -> Rewards | None:
        answers = validated(request.source, request.tag, Answers, read(request, {}))
        if not all(sample < len(self._dataset(answers)) and all(group) for sample, group in answers.groups):
            raise BadMessage(request.source, answers.step, f"{REQUEST}: not of this data")
        return self._compute(answers)

    def _dataset(self, answers: Answers) -> Any:
        return self._corpus.train if answers.train else self._corpus.held_out

    def _compute(self, answers: Answers) -> Rewards | None:
        if self.failure:
            return None
        try:
            return [self._weighted_sums(answers, *group) for group in answers.groups]
        except RewardFailed as failure:
            self.failure = printable(" ".join(str(failure).split()))
            return None

    def _weighted_sums(self, answers: Answers, sample: int, group: list[list[int]]) -> list[float | None]:
        settings = self._job.grpo
        state = trainer_state(self._job, answers.step, len(self._corpus.train))
        call = call_for(self.prompting, self._dataset(answers)[sample], group, state)
        rewards = []
        for name in settings.rewards or ():
            try:
                rewards.append(self._functions.rewards(name, call))
            except RewardFailed as failure:
                raise RewardFailed(f"on {described(call.record)}, {name} {failure}") from None
        return weighted_sums(rewards, settings.weights)


def trainer_state(job: Job, step: int, training_samples: int) -> dict[str, float]:
    return {"global_step": step, "max_steps": job.run.steps, "epoch": step * job.batch.size / training_samples}


def call_for(prompting: Prompting, sample: Rows, group: list[list[int]], state: dict[str, float]) -> Call:
    """What the rewards get for a `group` of answers to the prompt of `sample`."""
    prompt = sample[0].tolist()
    record = record_of(sample)
    tools = tools_of(record)
    return Call(
        record=record,
        texts=[text_of(prompting, tokens) for tokens in group],
        answers=[prompting.reply(prompt, tokens, tools=None).answer for tokens in group],
        calls=[[*map(asdict, prompting.reply(prompt, tokens, tools).tool_calls)] for tokens in group],
        tokens=group,
        truncated=[not tokens or tokens[-1] not in prompting.ends for tokens in group],
        state=state,
    )


def text_of(prompting: Prompting, tokens: Sequence[int]) -> str:
    """All that the model has written, without special tokens."""
    tokenizer = prompting.tokenizer
    words = [token for token in tokens if token < tokenizer.vocab and token not in prompting.ends]
    library = getattr(tokenizer, "transformers", None)
    return tokenizer.decode(words) if library is None else library.decode(words, skip_special_tokens=True)
