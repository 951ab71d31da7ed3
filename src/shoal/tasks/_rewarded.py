"""The interface of a task that learns from rewards of the model's own answers.

`shoal.runtime.rollouts` generates and scores the answers, and the task turns them into micro-batches.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

from shoal.data import Corpus
from shoal.tasks._base import Batch, Defaults, Metric
from shoal.tasks._families import Policy
from shoal.tasks._reward_checks import check_rewards


@dataclass(frozen=True, slots=True, kw_only=True)
class Rollout:
    """One answer.

    Args:
        tokens: as they were drawn, with the end token unless it is `truncated`.
        reward: None if no reward applies to it.
        entropies: of each token's distribution. Only a pipeline's last stage has them.
        stale: if earlier weights have drawn the tokens, their log-probabilities then.
    """

    tokens: Sequence[int]
    reward: float | None
    truncated: bool = False
    entropies: Sequence[float] = ()
    stale: Sequence[float] | None = None


@dataclass(frozen=True, slots=True)
class Group:
    """The answers to one prompt."""

    prompt: Sequence[int]
    rollouts: Sequence[Rollout]

    @property
    def rewards(self) -> list[float]:
        return [rollout.reward for rollout in self.rollouts if rollout.reward is not None]

    @property
    def is_constant(self) -> bool:
        return len({*self.rewards}) < 2


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """The loss's `tensors`, for which the model computes this many `positions`."""

    tensors: Batch
    positions: int


class RewardTask(Policy, ABC):
    """Its corpus has the layout `shoal.data.tasks.prompts.Prompted`, and its settings are in ``[grpo]``."""

    defaults = Defaults(records_per_step=8, rank=4)  # a reward carries a few bits, and a small adapter travels faster
    target_name = "generated token"
    objective = "reward"
    metrics = (
        Metric("reward"),
        Metric("length", "tokens"),
        Metric("entropy", "nats"),
        Metric("truncated", "%"),
        Metric("constant_groups", "%"),
    )

    @property
    def makes_batches(self) -> bool:
        return True

    @abstractmethod
    def micro_batches(self, groups: Sequence[Group], most_positions: int) -> tuple[list[MicroBatch], int]:
        """What a replica trains on, and the number of further targets that count although they need no pass."""

    def check(self, corpus: Corpus) -> None:
        check_rewards(self.job, corpus)
