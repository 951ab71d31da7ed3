"""Group relative policy optimisation (GRPO): make the answers with higher rewards more likely.

The model answers each prompt ``grpo.group`` times. An answer's advantage A is its reward less the mean of its group.
The loss is -A · π / μ, averaged over all generated tokens of the step, where π is a token's probability and μ the one
with which it was drawn. This is TRL's default loss with ``scale_rewards = "none"``. There is no reference model.

μ differs from π only for answers of a spare member. Then a token is left out if its probability has changed by more
than 0.3, or grown more than fivefold.

Source: Shao et al., "DeepSeekMath", arXiv 2402.03300.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn

from shoal.data import Corpus
from shoal.data.tasks.prompts import record_of
from shoal.data.tasks.store import padded
from shoal.data.tokenizer import load_tokenizer
from shoal.errors import UserError
from shoal.job import published
from shoal.job.model import NEXT_TOKEN
from shoal.models.build import Loss
from shoal.models.generation import prefix_tree
from shoal.models.generation.decoding import TRAINING_BATCH
from shoal.models.losses import IGNORE
from shoal.tasks import _corpora
from shoal.tasks._base import Question
from shoal.tasks._families import Questions
from shoal.tasks._rewarded import Group, MicroBatch, RewardTask, Rollout

MOST_CHANGE = 0.3
MOST_RATIO = 5.0
POSITIONS = 1024
"""Of a micro-batch, unless two answers with their prompt need more."""
CACHED_TOKENS = 8192
"""Generated together, unless one group needs more."""


class Grpo(RewardTask):
    purpose = "make the answers with higher rewards more likely"
    sample_name = "prompt"

    def corpus(self) -> Corpus:
        self._refuse_settings()
        corpus: Any = _corpora.sequences(self.job, "grpo")
        length = self._longest_sequence(corpus) - 1
        count = min(self.job.grpo.group, max(2, POSITIONS // length))
        corpus.layout.shape = (count, length)
        corpus.tokens_per_sample = count * length
        return corpus

    def _refuse_settings(self) -> None:
        job = self.job
        if not job.grpo.rewards:
            raise UserError("GRPO needs a reward", key="grpo.rewards", hint="name one, as with --reward exact")
        unsupported = {
            "data.private": job.data.private,
            "data.source": ":" in job.data.source,
            "model.local": job.model.local.wanted,
            "model.loss": job.model.loss != NEXT_TOKEN,
        }
        for key, is_set in unsupported.items():
            if is_set:
                raise UserError("GRPO cannot train with it", key=key, hint="leave it out")

    def _longest_sequence(self, corpus: Any) -> int:
        return min(corpus.train.widths[0] + self.job.grpo.max_tokens, published.context_length(self.job))

    def cached_tokens(self, corpus: Corpus) -> int:
        group = self.job.grpo.group
        length = self._longest_sequence(corpus)
        answers = max(group, min(self.job.batch.size * group, CACHED_TOKENS // length))
        return min(answers, TRAINING_BATCH) * length

    def default_loss(self) -> Loss:
        if self.job.model.adapt.name == "none":
            raise UserError("GRPO trains an adapter", key="model.adapt.name", value="none", hint='write "lora"')
        return PolicyLoss(self.job.grpo.temperature)

    def learning_rate(self, width: int | None, *, adapter: bool) -> tuple[float, str]:
        rate, reason = super().learning_rate(width, adapter=adapter)
        return rate / 3, reason

    def questions(self, dataset: Any) -> Sequence[Question | None]:
        tokenizer = load_tokenizer(published.tokenizer(self.job), self.job.base)

        def read(index: int) -> Question:
            sample = dataset[index]
            return sample[0].tolist(), tokenizer.encode(record_of(sample)["answer"])

        return Questions(len(dataset), read)

    def micro_batches(self, groups: Sequence[Group], most_positions: int) -> tuple[list[MicroBatch], int]:
        answers: list[_Answer] = []
        skipped = 0
        for group in groups:
            for rollout in group.rollouts:
                if group.is_constant or rollout.reward is None:
                    skipped += len(rollout.tokens)
                else:
                    answers.append(_Answer(group.prompt, rollout, rollout.reward - fmean(group.rewards)))
        longest = max((len(answer.inputs) for answer in answers), default=0)
        room = min(most_positions, max(POSITIONS, 2 * longest))
        shares = self.shares_prefixes and longest <= prefix_tree.LONGEST
        parts = _in_trees(answers, min(room, prefix_tree.LONGEST)) if shares else _in_rows(answers, room)
        return [_micro_batch(part, shares=shares) for part in parts], skipped


@dataclass(frozen=True, slots=True)
class _Answer:
    prompt: Sequence[int]
    rollout: Rollout
    advantage: float

    @property
    def inputs(self) -> list[int]:
        return [*self.prompt, *self.rollout.tokens[:-1]]

    @property
    def targets(self) -> list[int]:
        return [*[IGNORE] * (len(self.prompt) - 1), *self.rollout.tokens]


def _in_trees(answers: Sequence[_Answer], room: int) -> Iterator[list[_Answer]]:
    """Parts whose prefix trees have at most `room` nodes."""
    part: list[_Answer] = []
    nodes = 0
    for answer in sorted(answers, key=lambda answer: answer.inputs):
        nodes += len(answer.inputs) - prefix_tree.shared_length(answer.inputs, part[-1].inputs if part else ())
        if part and nodes > room:
            yield part
            part = []
            nodes = len(answer.inputs)
        part.append(answer)
    if part:
        yield part


def _in_rows(answers: Sequence[_Answer], room: int) -> Iterator[list[_Answer]]:
    """Parts of similar lengths that have at most `room` positions with their padding."""
    rest = sorted(answers, key=lambda answer: -len(answer.inputs))
    while rest:
        count = max(1, room // len(rest[0].inputs))
        yield rest[:count]
        rest = rest[count:]


def _micro_batch(answers: Sequence[_Answer], *, shares: bool) -> MicroBatch:
    width = max(len(answer.inputs) for answer in answers)
    inputs = padded((answer.inputs for answer in answers), width, 0)[None]
    targets = padded((answer.targets for answer in answers), width, IGNORE)[None]
    advantages = torch.tensor([[answer.advantage for answer in answers]], dtype=torch.float64)
    stale = torch.full(inputs.shape, math.nan, dtype=torch.float64)
    for row, answer in zip(stale[0], answers, strict=True):
        if answer.rollout.stale is not None:
            row[len(answer.prompt) - 1 : len(answer.inputs)] = row.new_tensor(answer.rollout.stale)
    trees = prefix_tree.trees_of(inputs, targets) if shares and len(answers) > 1 else ()
    return MicroBatch((inputs, targets, advantages, stale, *trees), (trees[0] if trees else inputs).numel())


@dataclass(frozen=True, slots=True)
class PolicyLoss:
    """The loss, summed over generated tokens.

    A batch holds inputs and targets [B, K, T], advantages [B, K], log μ [B, K, T] with NaN where μ is π, and perhaps
    prefix trees. A batch of the corpus has only the first two. It gets the cross entropy, which costs the same.
    """

    temperature: float

    def __call__(self, model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
        inputs, targets = batch[:2]
        current = prefix_tree.log_probabilities(model, inputs, targets, batch[4:], self.temperature)
        is_target = targets != IGNORE
        if len(batch) == 2:
            return -current.sum(), is_target.sum()
        advantages, stale = batch[2:4]
        drawn = torch.where(stale.isnan(), current.detach(), stale)
        log_ratios = current - drawn
        is_kept = (
            is_target & ((current.exp() - drawn.exp()).abs() <= MOST_CHANGE) & (log_ratios <= math.log(MOST_RATIO))
        )
        ratios = log_ratios.masked_fill(~is_kept & current.isfinite(), -math.inf).exp()  # an overflow must show
        return -(advantages[..., None] * ratios).sum(), is_target.sum()


strategy = Grpo
