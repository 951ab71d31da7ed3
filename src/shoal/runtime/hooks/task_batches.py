"""The micro-batches of a task that overrides `Task.make_batch`."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from torch import Tensor

from shoal.core.world import Tag
from shoal.errors import UserError
from shoal.models.generation.decoding import Prompt
from shoal.runtime.step.compute import MadeBatch
from shoal.runtime.step.generation import ROLLOUT, roll_out
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.trainer import StepHook
from shoal.utils.imports import explained


class TaskBatches(StepHook):
    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline

    async def batches(self, t: int, micros: list[Sequence[int]]) -> list[Sequence[int]]:
        """Raises `UserError` if the task's code fails or returns no batch, or the model cannot generate."""
        loaded = self._pipeline.loaded
        assert loaded is not None
        task = loaded.task
        numbers = itertools.count()

        async def generate(prompts: Sequence[Prompt]) -> list[list[int]]:
            answers = await roll_out(self._pipeline, loaded.model, prompts, Tag(ROLLOUT, t, (next(numbers),)))
            return [answer.tokens for answer in answers]

        batches: list[Sequence[int]] = []
        for samples in micros:
            with explained(task.name, key="model.task"):
                tensors: object = await task.make_batch(loaded.corpus, t, samples, generate)
            if not isinstance(tensors, tuple) or not all(isinstance(tensor, Tensor) for tensor in tensors):
                raise UserError("make_batch must return a tuple of tensors", key="model.task", value=task.name)
            batches.append(MadeBatch(samples, tensors))
        return batches
