"""Members that are too slow for a share of the step generate groups for later steps.

Such a spare applies every update, and may lag by a few steps. When it is up to date, it answers a prompt of the step
that is `STALENESS` ahead, and sends the answers to the member that has this prompt. That member never waits: it
generates whatever has not arrived. The first training member announces each step, so that a spare gives up in time.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass

from shoal.core.decisions import read, to_payload, validated
from shoal.core.world import Peer, Tag, only_bytes
from shoal.errors import BadMessage
from shoal.models.generation.decoding import Prompt
from shoal.runtime.step.generation import Completion, generate
from shoal.runtime.step.pipeline import Sending
from shoal.runtime.step.trainer import Trainer

STALENESS = 4
"""The most updates between generating an answer and training on it."""
ATTEMPTS = 2
"""A spare that is late so often in a row rests until the next epoch."""
BEGUN = "step-begun"
GROUP = "stale-group"


@dataclass(frozen=True, slots=True)
class StaleGroup:
    completions: list[Completion]


class SpareSamplers:
    """Both sides of it, for one epoch.

    Args:
        prompts: gives those of a step and a sample.
    """

    def __init__(self, trainer: Trainer, prompts: Callable[[int, int], Awaitable[list[Prompt]]]) -> None:
        self._trainer = trainer
        self._world = trainer.world
        self._prompts = prompts
        self._lead = min(STALENESS, getattr(trainer.mixing, "spare_window", 0))
        self._spares = sorted(trainer.plan.idle) if self._lead and trainer.holds_whole_model else []
        self._members = [peer for peer in trainer.plan.peers if peer not in self._spares]
        self._epoch = trainer.world.members.epoch
        self._attempts = ATTEMPTS

    async def before_step(self, t: int) -> None:
        world = self._world
        for kind in (BEGUN, GROUP):
            world.discard(kind, before_step=t)
        if world.me == self._members[0]:
            for spare in self._spares:
                Sending(world)(spare, Tag(BEGUN, t), only_bytes(0), needed=False)
        if world.me in self._spares and self._attempts and self._is_unneeded(t) and not self._has_begun(t + 1):
            await self._generate_for(t + self._lead)

    async def answers(self, t: int, prompts: Mapping[int, Sequence[Prompt]]) -> dict[int, list[Completion]]:
        """By sample, the answers to these `prompts` of step `t` that have arrived."""
        world = self._world
        if world.me in self._spares:  # it measures its speed
            return {}
        answers = {}
        for spare, (member, sample) in self._assignments(t).items():
            tag = Tag(GROUP, t, (self._epoch, sample))
            has_arrived = any((message.source, message.tag) == (spare, tag) for message in world.inbox(GROUP))
            if member != world.me or sample not in prompts or not world.decide("stale-group-arrived", int(has_arrived)):
                continue
            completions = validated(spare, tag, StaleGroup, read(await world.recv(tag, source=spare), {})).completions
            if len(completions) != len(prompts[sample]) or not all(
                map(self._fits, prompts[sample], completions, strict=True)
            ):
                raise BadMessage(spare, t, f"{GROUP}: not answers to this prompt")
            world.event(GROUP, step=t, source=spare, staleness=self._lead)
            answers[sample] = completions
        return answers

    def _fits(self, prompt: Prompt, completion: Completion) -> bool:
        loaded = self._trainer.pipeline.loaded
        assert loaded is not None
        tokens = completion.tokens
        draws = completion.draws
        if not prompt.ending(tokens) or not len(draws.log_probabilities) == len(tokens) <= prompt.max_tokens:
            return False
        is_finite = all(map(math.isfinite, (*draws.log_probabilities, *draws.entropies)))
        return is_finite and all(0 <= token < (loaded.corpus.vocab or 0) for token in tokens)

    def _assignments(self, t: int) -> dict[Peer, tuple[Peer, int]]:
        """Spare → a member and one of its samples in step `t`. The members take turns."""
        if not self._spares:
            return {}
        trainer = self._trainer
        samples = {peer: trainer.samples(t, trainer.plan.route_of(peer).name) for peer in self._members}
        turns = sorted((k, peer, sample) for peer in samples for k, sample in enumerate(samples[peer]))
        return {spare: (peer, sample) for spare, (_, peer, sample) in zip(self._spares, turns, strict=False)}

    def _is_unneeded(self, t: int) -> bool:
        """Whether the others can do the next steps without this spare. Evaluations and the end wait for all."""
        run = self._trainer.pipeline.job.run
        period = run.evaluation_period or run.steps
        return t + self._lead < run.steps and t // period == (t + self._lead) // period

    def _has_begun(self, t: int) -> bool:
        """Whether the others have begun step `t`, or are about to wait for this spare."""
        world = self._world
        is_late = world.change_agreed() or any(message.tag.step >= t for message in world.inbox(BEGUN))
        return bool(world.decide("step-has-begun", int(is_late)))

    async def _generate_for(self, t: int) -> None:
        world = self._world
        pipeline = self._trainer.pipeline
        assert pipeline.loaded is not None
        if (assignment := self._assignments(t).get(world.me)) is None:
            return
        member, sample = assignment
        prompts = await self._prompts(t, sample)
        tag = Tag(GROUP, t, (self._epoch, sample))

        async def is_in_time(_: object) -> bool:
            return not self._has_begun(t)

        model = pipeline.loaded.model
        completions = await generate(
            pipeline, model, prompts, tag, route=pipeline.route, peers=(), drawn=is_in_time, for_training=True
        )
        if self._has_begun(t) or not all(map(self._fits, prompts, completions, strict=False)):
            self._attempts -= 1
            return
        self._attempts = ATTEMPTS
        Sending(world)(member, tag, to_payload(asdict(StaleGroup(completions))), needed=False)
