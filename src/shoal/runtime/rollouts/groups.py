"""A replica answers its own prompts, has the answers scored, and trains on them. Evaluation answers greedily.

All stages of a pipeline know the tokens. The last one gets the rewards and passes them on.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

from torch import nn

from shoal.core.decisions import LONG_WAIT_S, to_payload
from shoal.core.world import Tag, Work
from shoal.data.tasks.prompts import question_of, record_of
from shoal.models.generation.decoding import Prompt
from shoal.runtime.rollouts.scoring import Answers, Rewards, Scoring, rewards_in, text_of
from shoal.runtime.rollouts.spare_samplers import SpareSamplers
from shoal.runtime.step.compute import MadeBatch, micro_batches
from shoal.runtime.step.evaluate import OnBatch, announced
from shoal.runtime.step.generation import ROLLOUT, Completion, roll_out
from shoal.runtime.step.trainer import StepHook, Trainer
from shoal.tasks._rewarded import Group, RewardTask, Rollout

STAGE_REWARDS = "stage-rewards"
EVALUATED_TOGETHER = 32
EXAMPLES = 3
EXAMPLE_CHARACTERS = 1000


class Rollouts(StepHook):
    """Makes the micro-batches of a `RewardTask`, and evaluates it."""

    def __init__(self, trainer: Trainer, scoring: Scoring) -> None:
        self._pipeline = pipeline = trainer.pipeline
        assert pipeline.loaded is not None
        self._loaded = pipeline.loaded
        self._world = trainer.world
        self._scoring = scoring
        self._last = pipeline.route.segments[-1].device
        self._spares = SpareSamplers(trainer, partial(self._prompts, train=True))

    async def admits(self, trainer: Trainer, t: int) -> bool:
        await self._spares.before_step(t)
        return True

    async def batches(self, t: int, micros: list[Sequence[int]]) -> list[Sequence[int]]:
        pipeline = self._pipeline
        samples = [sample for micro in micros for sample in micro]
        groups = await self._groups(t, samples, self._loaded.model, train=True) if samples else None
        if groups is None:
            return []
        if self._world.me == self._last:
            pipeline.trained.add(_metrics(groups) | {"constant_groups": [group.is_constant for group in groups]})
        planned = self._loaded.corpus.tokens_per_sample
        same_scores = math.isqrt(min(pipeline.micro, len(samples)) * planned**2)
        task = cast(RewardTask, self._loaded.task)
        batches, pipeline.skipped_targets = await self._world.run(
            partial(task.micro_batches, groups, same_scores), Work("batch", slow=True)
        )
        return [MadeBatch(range(-(-batch.positions // planned)), batch.tensors) for batch in batches]

    async def after_passes(self, t: int, samples: float, clock: Sequence[float]) -> None:
        """A member's share of the work is that of its prompts, however few of them have needed a pass."""
        pipeline = self._pipeline
        pipeline.computed.flops = sum(stage.nominal_flops("B", samples) for stage in pipeline.stages.values())
        pipeline.computed.extra_flops = 0.0

    async def held_out(
        self, t: int, mean: nn.Module, batches: Sequence[Sequence[int]], on_batch: OnBatch | None
    ) -> tuple[float, float]:
        """The loss is the negative reward, or NaN if that cannot be computed."""
        samples = [sample for batch in batches for sample in batch]
        groups: list[Group] = []
        for batch in announced(micro_batches(samples, EVALUATED_TOGETHER), on_batch):
            if (scored := await self._groups(t, batch, mean, train=False)) is None:
                return math.nan, 1.0
            groups += scored
        examples = self._pipeline.evaluated.examples
        examples += map(self._example, samples[: EXAMPLES - len(examples)], groups, strict=False)
        if self._world.me != self._last:
            return 0.0, 0.0
        metrics = _metrics(groups)
        self._pipeline.evaluated.add(metrics)
        return -math.fsum(metrics["reward"]), len(metrics["reward"])

    def _example(self, sample: int, group: Group) -> dict[str, Any]:
        (rollout,) = group.rollouts
        return {
            "prompt": question_of(record_of(self._dataset(train=False)[sample]))[:EXAMPLE_CHARACTERS],
            "answer": text_of(self._scoring.prompting, rollout.tokens)[:EXAMPLE_CHARACTERS],
            "score": rollout.reward,
        }

    def _dataset(self, *, train: bool) -> Any:
        return self._loaded.corpus.train if train else self._loaded.corpus.held_out

    async def _prompts(self, t: int, sample: int, *, train: bool) -> list[Prompt]:
        """One for each answer. Their seeds do not depend on the member that generates them."""
        settings = self._pipeline.job.grpo
        prompting = await self._world.run(lambda: self._scoring.prompting, Work("batch", slow=True))
        ids = self._dataset(train=train)[sample][0].tolist()
        greedy = replace(prompting.prompt(ids, settings.max_tokens), unfiltered=True)
        if not train:
            return [greedy]
        seeds = [self._world.rng(ROLLOUT, t, sample, k).initial_seed() for k in range(settings.group)]
        return [replace(greedy, temperature=settings.temperature, seed=seed) for seed in seeds]

    async def _groups(self, t: int, samples: Sequence[int], model: nn.Module, *, train: bool) -> list[Group] | None:
        """None if the rewards cannot be computed."""
        prompts = {sample: await self._prompts(t, sample, train=train) for sample in samples}
        stale = await self._spares.answers(t, prompts) if train else {}
        own = [sample for sample in prompts if sample not in stale]
        tag = Tag(ROLLOUT, t, (int(train), samples[0]))
        fresh = iter(await roll_out(self._pipeline, model, [each for sample in own for each in prompts[sample]], tag))
        completions = stale | {sample: [next(fresh) for _ in prompts[sample]] for sample in own}
        tokens = [(sample, [each.tokens for each in completions[sample]]) for sample in samples]
        rewards = await self._rewards(Answers(step=t, train=train, groups=tokens), replace(tag, kind=STAGE_REWARDS))
        if rewards is None:
            return None
        return [
            _group(prompts[sample][0], completions[sample], scores, is_stale=sample in stale)
            for sample, scores in zip(samples, rewards, strict=True)
        ]

    async def _rewards(self, answers: Answers, tag: Tag) -> Rewards | None:
        world = self._world
        if world.me != self._last:
            return rewards_in(await world.recv(tag, source=self._last, within=LONG_WAIT_S), answers)
        rewards = await self._scoring.rewards(answers)
        for device in sorted({*self._pipeline.route.devices} - {world.me}):
            await world.send(device, tag, to_payload({"rewards": rewards}))
        return rewards


def _group(
    prompt: Prompt, completions: Sequence[Completion], rewards: Sequence[float | None], *, is_stale: bool
) -> Group:
    rollouts = [
        Rollout(
            tokens=completion.tokens,
            reward=reward,
            truncated=prompt.ending(completion.tokens) == "length",
            entropies=completion.draws.entropies,
            stale=completion.draws.log_probabilities if is_stale else None,
        )
        for completion, reward in zip(completions, rewards, strict=True)
    ]
    return Group(prompt.ids, rollouts)


def _metrics(groups: Sequence[Group]) -> dict[str, Sequence[float]]:
    rollouts = [rollout for group in groups for rollout in group.rollouts]
    return {
        "reward": [reward for group in groups for reward in group.rewards],
        "length": [len(rollout.tokens) for rollout in rollouts],
        "entropy": [entropy for rollout in rollouts for entropy in rollout.entropies],
        "truncated": [rollout.truncated for rollout in rollouts],
    }
