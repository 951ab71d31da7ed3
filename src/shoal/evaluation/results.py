"""The result of an evaluation: its files in the run folder, and its tables.

evaluations/NAME/       "held-out", or the name of other data
  scores.json           an `Evaluation`
  predictions.jsonl     one `Prediction` per line, unless the data is raw text
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ConfigDict

from shoal.data.accounting import escaped
from shoal.evaluation.metrics import BITS_PER_BYTE, CONFIDENCE, LOSS, REWARD, Score
from shoal.runtime.worker import RunFolder
from shoal.utils.files import write_whole
from shoal.utils.text import Bar, Table, plural, size

HELD_OUT = "held-out"
BASE = "base"
TRAINED = "trained"
MODEL = "model"
"""The name of a model that has no run."""
SCORES = "scores.json"
PREDICTIONS = "predictions.jsonl"
EXAMPLES = 6
EXAMPLE_CHARACTERS = 600
MATRIX_CLASSES = 12
"""With more classes, the most frequent confusions are listed instead of a matrix."""


class Prediction(BaseModel):
    """One sample, with the answer or the class that each model has given."""

    model_config = ConfigDict(frozen=True)
    input: str
    reference: str
    base: str | None = None
    trained: str


class Evaluation(BaseModel):
    """The scores of a run's models.

    Args:
        data: `HELD_OUT`, or what the user has named.
        step: None for a model that has no run.
        samples: how many of the `available` ones were evaluated.
        overlap: how many of those have an input that is in the training data, if that is known.
        tokens, bytes: of raw text that was scored, whose samples are windows.
        scores: by model and metric.
        confusion: of a trained classifier; see `shoal.evaluation.metrics.confusion`.
    """

    model_config = ConfigDict(frozen=True)
    format: int = 1
    data: str
    step: int | None
    samples: int
    available: int
    overlap: int | None = None
    tokens: int | None = None
    bytes: int | None = None
    scores: dict[str, dict[str, Score]]
    confusion: dict[str, dict[str, int]] = {}
    notes: list[str] = []
    examples: list[Prediction] = []

    def title(self) -> str:
        unit = "sample" if self.tokens is None else "window"
        part = f"{self.samples:,} of " * (self.samples < self.available) + plural(self.available, unit)
        source = "held out" if self.data == HELD_OUT else f"of {escaped(self.data)}"
        step = "" if self.step is None else f"step {self.step:,}, "
        amount = "" if self.tokens is None else f": {size(self.bytes or 0)} in {plural(self.tokens, 'token')}"
        return f"{step}on {part} {source}{amount}"

    def lines(self) -> list[str]:
        lines = [self.title(), "", *self.score_table().lines()]
        if (matrix := self.confusion_table()) is not None:
            lines += ["", *matrix.lines()]
        return [*lines, "", *self.notes]

    def to_json(self) -> dict[str, Any]:
        unused = {"tokens", "bytes"} if self.tokens is None else {"overlap", "confusion"}
        return self.model_dump(exclude={"format", "examples", *unused})

    def score_table(self) -> Table:
        head = ["", *(f"{model} ({100 * CONFIDENCE:.0f} % interval)" for model in self.scores)]
        rows = []
        for metric, score in self.scores[MODEL if self.step is None else TRAINED].items():
            name = metric if score.count == self.samples else f"{metric} (of {score.count:,})"
            rows.append([name, *(_cell(metric, scores.get(metric)) for scores in self.scores.values())])
        return Table(head, rows)

    def confusion_table(self) -> Table | None:
        matrix = self.confusion
        classes = sorted({*matrix, *(guess for row in matrix.values() for guess in row)})
        if not classes:
            return None
        if len(classes) <= MATRIX_CLASSES:
            rows = [[_name(label), *(f"{row.get(guess, 0):,}" for guess in classes)] for label, row in matrix.items()]
            return Table(["class \\ predicted", *map(_name, classes)], rows)
        errors = [(n, label, guess) for label, row in matrix.items() for guess, n in row.items() if guess != label]
        rows = [[_name(label), _name(guess), f"{n:,}"] for n, label, guess in sorted(errors, key=lambda e: -e[0])]
        return Table(["class", "predicted", "samples"], rows).first(MATRIX_CLASSES) if rows else None


def _cell(metric: str, score: Score | None) -> str:
    if score is None:
        return ""
    if metric == LOSS or metric.startswith(BITS_PER_BYTE):
        return f"{score.value:.4f}" + f" ({score.low:.3f} to {score.high:.3f})" * (score.count > 1)
    if metric.startswith(REWARD):
        return f"{score.value:6.3f} ({score.low:.3f} to {score.high:.3f})"
    return Bar(f"{score.value:6.1%} ({100 * score.low:.1f} to {100 * score.high:.1f})", score.value)


def _name(label: str) -> str:
    return escaped(label)[:24]


def examples_of(predictions: Sequence[Prediction]) -> list[Prediction]:
    """Some predictions, shortened. Half of them are wrong, if so many are."""
    wrong = [each for each in predictions if each.trained != each.reference]
    right = [each for each in predictions if each.trained == each.reference]
    shown = right[: max(EXAMPLES // 2, EXAMPLES - len(wrong))]
    return [_shortened(each) for each in (*shown, *wrong[: EXAMPLES - len(shown)])]


def _shortened(prediction: Prediction) -> Prediction:
    """The question is at the end of an input, after any system prompt."""
    most = EXAMPLE_CHARACTERS
    texts = {key: text for key, text in prediction.model_dump().items() if text and len(text) > most}
    ends = {key: f"…{text[-most:]}" if key == "input" else f"{text[:most]}…" for key, text in texts.items()}
    return prediction.model_copy(update=ends)


def write(folder: Path, evaluation: Evaluation, predictions: Sequence[Prediction]) -> None:
    lines = (json.dumps(prediction.model_dump(exclude_none=True), ensure_ascii=False) for prediction in predictions)
    if predictions:
        write_whole(folder / PREDICTIONS, "".join(f"{line}\n" for line in lines).encode(errors="replace"))
    write_whole(folder / SCORES, json.dumps(evaluation.model_dump(), indent=1) + "\n")


def stored(run: RunFolder) -> list[Evaluation]:
    """The readable evaluations of a run, that on held-out data first."""
    evaluations = []
    for file in sorted(run.evaluations.glob(f"*/{SCORES}"), key=lambda file: (file.parent.name != HELD_OUT, file)):
        with suppress(OSError, ValueError, KeyError):
            evaluation = Evaluation.model_validate_json(file.read_bytes())
            evaluation.score_table()
            evaluations.append(evaluation)
    return evaluations
