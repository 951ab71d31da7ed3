"""Metrics of answers, predicted classes and texts, with 95 % confidence intervals."""

from __future__ import annotations

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import NormalDist, fmean, stdev

import numpy as np
from numpy.typing import NDArray

REWARD = "reward"
"""Begins the names of the rewards, which are no shares."""
LOSS = "loss"
BITS_PER_BYTE = "bits per byte"
CONFIDENCE = 0.95
RESAMPLES = 1000
_Z = NormalDist().inv_cdf((1 + CONFIDENCE) / 2)
_UNSPACED = "\u0e00-\u0e7f\u3040-\u30ff\u3400-\u9fff"
"""Thai, kana and Chinese characters, which have no spaces between words."""
_WORD = re.compile(rf"[{_UNSPACED}]|[^ {_UNSPACED}]+")


@dataclass(frozen=True, slots=True, kw_only=True)
class Score:
    """A metric over `count` samples, and its confidence interval."""

    value: float
    low: float
    high: float
    count: int


def mean_score(values: Sequence[float]) -> Score:
    """With Wilson's interval, which is conservative for values between 0 and 1. Other values get a normal one."""
    mean = fmean(values)
    count = len(values)
    if all(0 <= value <= 1 for value in values):
        return _wilson(mean, count)
    radius = _Z * stdev(values) / math.sqrt(count) if count > 1 else 0.0
    return Score(value=mean, low=mean - radius, high=mean + radius, count=count)


def ratio_score(numerators: NDArray[np.float64], denominators: NDArray[np.float64]) -> Score:
    """The ratio of two sums over samples, with the normal interval of the delta method."""
    count = len(numerators)
    ratio = float(numerators.sum() / denominators.sum())
    residuals = numerators - ratio * denominators
    radius = _Z * float(residuals.std(ddof=1) / denominators.mean()) / math.sqrt(count) if count > 1 else 0.0
    return Score(value=ratio, low=max(0.0, ratio - radius), high=ratio + radius, count=count)


def _wilson(share: float, count: int) -> Score:
    centre = (share + _Z**2 / (2 * count)) / (1 + _Z**2 / count)
    radius = _Z * math.sqrt(share * (1 - share) / count + _Z**2 / (4 * count**2)) / (1 + _Z**2 / count)
    return Score(value=share, low=max(0.0, centre - radius), high=min(1.0, centre + radius), count=count)


def token_f1(answer: str, reference: str) -> float:
    """The F1 score of the words of `answer`, without regard to their order, case and punctuation."""
    given = _words(answer)
    wanted = _words(reference)
    if not given or not wanted:
        return float(answer == reference)
    return 2 * (given & wanted).total() / (given.total() + wanted.total())


def _words(text: str) -> Counter[str]:
    """Combining marks, such as the vowel signs of Indian scripts, belong to their word."""
    characters = unicodedata.normalize("NFC", text.casefold())
    spaced = "".join(each if each == "_" or unicodedata.category(each)[0] in "LMN" else " " for each in characters)
    return Counter(_WORD.findall(spaced))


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
