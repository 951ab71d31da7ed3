"""Metrics of answers and of predicted classes, each between 0 and 1, with 95 % confidence intervals."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import NormalDist, fmean

import numpy as np
from numpy.typing import NDArray

from shoal.utils.answers import final_number, is_json

CONFIDENCE = 0.95
RESAMPLES = 1000
_UNSPACED = "\u0e00-\u0e7f\u3040-\u30ff\u3400-\u9fff"
"""Thai, kana and Chinese characters, which have no spaces between words."""
_WORD = re.compile(rf"[{_UNSPACED}]|[^\W{_UNSPACED}]+")


@dataclass(frozen=True, slots=True, kw_only=True)
class Score:
    """A metric over `count` samples, and its confidence interval."""

    value: float
    low: float
    high: float
    count: int


def mean_score(values: Sequence[float]) -> Score:
    """With Wilson's interval, which is conservative for values between 0 and 1."""
    return _wilson(fmean(values), len(values))


def _wilson(share: float, count: int) -> Score:
    z = NormalDist().inv_cdf((1 + CONFIDENCE) / 2)
    centre = (share + z**2 / (2 * count)) / (1 + z**2 / count)
    radius = z * math.sqrt(share * (1 - share) / count + z**2 / (4 * count**2)) / (1 + z**2 / count)
    return Score(value=share, low=max(0.0, centre - radius), high=min(1.0, centre + radius), count=count)


def token_f1(answer: str, reference: str) -> float:
    """The F1 score of the words of `answer`, without regard to their order, case and punctuation."""
    given, wanted = (Counter(_WORD.findall(text.casefold())) for text in (answer, reference))
    if not given or not wanted:
        return float(answer == reference)
    return 2 * (given & wanted).total() / (given.total() + wanted.total())


def answer_scores(answers: Sequence[str], references: Sequence[str]) -> dict[str, Score]:
    """The final number and valid JSON count where the reference has them, if at least half of the references do."""
    pairs = list(zip(answers, references, strict=True))
    numbers = [
        final_number(a) == wanted for a, r in pairs if not is_json(r) and (wanted := final_number(r)) is not None
    ]
    results: dict[str, Sequence[float]] = {
        "exact match": [answer == reference for answer, reference in pairs],
        "final number": numbers,
        "valid JSON": [is_json(answer) for answer, reference in pairs if is_json(reference)],
        "token F1": [token_f1(answer, reference) for answer, reference in pairs],
    }
    return {name: mean_score(values) for name, values in results.items() if 2 * len(values) >= len(pairs)}


def class_scores(predicted: Sequence[int], labels: Sequence[int]) -> dict[str, Score]:
    return {
        "accuracy": mean_score([guess == label for guess, label in zip(predicted, labels, strict=True)]),
        "macro F1": _macro_f1_score(np.array(predicted), np.array(labels)),
    }


def _macro_f1_score(predicted: NDArray[np.int64], labels: NDArray[np.int64]) -> Score:
    """A bootstrap's interval has no width if all predictions are right, so Wilson's is the narrowest."""
    count = len(labels)
    generator = np.random.default_rng(0)
    resamples = (generator.integers(count, size=count) for _ in range(RESAMPLES))
    values = [_macro_f1(predicted[chosen], labels[chosen]) for chosen in resamples]
    low, high = np.quantile(values, [(1 - CONFIDENCE) / 2, (1 + CONFIDENCE) / 2]).tolist()
    least = _wilson(_macro_f1(predicted, labels), count)
    return Score(value=least.value, low=min(low, least.low), high=max(high, least.high), count=count)


def _macro_f1(predicted: NDArray[np.int64], labels: NDArray[np.int64]) -> float:
    """The mean over the classes that occur in either."""
    occurrences = np.bincount(np.concatenate([predicted, labels]))
    hits = np.bincount(labels[predicted == labels], minlength=len(occurrences))
    return float(np.mean(2 * hits[occurrences > 0] / occurrences[occurrences > 0]))


def confusion(predicted: Sequence[str], labels: Sequence[str]) -> dict[str, dict[str, int]]:
    """Right class → predicted class → the number of samples, without zeros."""
    matrix: dict[str, dict[str, int]] = {}
    for (label, guess), count in sorted(Counter(zip(labels, predicted, strict=True)).items()):
        matrix.setdefault(label, {})[guess] = count
    return matrix
