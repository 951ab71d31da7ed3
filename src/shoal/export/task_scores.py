"""A run's scores on the tasks of lm-evaluation-harness, in ``evaluations/tasks-STEP.json``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from pydantic import BaseModel, ConfigDict

from shoal.data.accounting import escaped
from shoal.runtime.loop.folder import RunFolder
from shoal.utils.files import write_whole
from shoal.utils.text import Table


class TaskScore(BaseModel):
    """One metric of a task.

    Args:
        error: its standard error, if the harness gives one.
        chance: the value that guessing would have, for multiple choice.
        samples: how many of the `available` ones were scored.
    """

    model_config = ConfigDict(frozen=True)
    task: str
    metric: str
    value: float
    error: float | None
    chance: float | None
    samples: int
    available: int

    def row(self) -> list[str]:
        form = ".4g" if self.chance is None else ".1%"
        score = f"{self.value:{form}}" + ("" if self.error is None else f" ± {self.error:{form.replace('4', '2')}}")
        samples = f"{self.samples:,}" + f" of {self.available:,}" * (self.samples < self.available)
        chance = "" if self.chance is None else f"{self.chance:.1%}"
        return [escaped(self.task), escaped(self.metric), score, chance, samples]


class TaskScores(BaseModel):
    """Those of the checkpoint of `step`, which is None for a model that has no run. A run that goes back makes
    another checkpoint of the same step, so `digest` tells them apart."""

    model_config = ConfigDict(frozen=True)
    format: int = 1
    step: int | None
    digest: str = ""
    scores: list[TaskScore]

    def to_json(self) -> dict[str, Any]:
        return self.model_dump(exclude={"format", "digest"})

    def table(self) -> Table:
        return Table(["task", "metric", "score", "chance", "samples"], [score.row() for score in self.scores])


def stored(folder: RunFolder) -> list[TaskScores]:
    """The readable scores of a run, those of the latest step first."""

    def readable() -> Iterator[TaskScores]:
        for file in folder.evaluations.glob("tasks-*.json"):
            with suppress(OSError, ValueError):
                yield TaskScores.model_validate_json(file.read_bytes())

    return sorted(readable(), key=lambda each: each.step or 0, reverse=True)


def add(folder: RunFolder, new: TaskScores) -> None:
    """Store `new`, with the scores of other tasks for the same checkpoint."""
    tasks = {score.task for score in new.scores}
    earlier = [score for each in stored(folder) if each.digest == new.digest for score in each.scores]
    merged = new.model_copy(update={"scores": [*(each for each in earlier if each.task not in tasks), *new.scores]})
    folder.evaluations.mkdir(exist_ok=True)
    write_whole(folder.evaluations / f"tasks-{new.step}.json", merged.model_dump_json(indent=1) + "\n")
