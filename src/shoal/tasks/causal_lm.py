"""Causal language modelling: continue text, and answer prompts.

The loss is the cross entropy of the next token. Of records with prompts, only the answers are learned.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from shoal.data import Corpus
from shoal.data.packing import Packed
from shoal.errors import UserError
from shoal.tasks import _corpora
from shoal.tasks._base import Defaults, Question
from shoal.tasks._families import Generator, Questions

NARROW_WIDTH = 1024
NARROW_RATE = 2e-3
"""Up to `NARROW_WIDTH`, adapters take twice the usual rate, but at most this one. A higher rate learns little faster
and forgets more; `benchmarks/learning_rate.py` measures both. Wider models have not been measured."""


class CausalLM(Generator):
    purpose = "predict the answers, or all of a plain text"
    defaults = Defaults(records_per_step=8, truncates_outliers=True, sample_tokens=48)
    causal = True
    announced = False

    def corpus(self) -> Corpus:
        if self.job.data.source == "images":
            _corpora.refuse_unused_keys(self.job)
            problem = "this task does not learn from images"
            raise UserError(problem, key="model.task", value=self.name, hint="leave it out")
        return _corpora.default(self.job)

    def learning_rate(self, width: int | None, *, adapter: bool) -> tuple[float, str]:
        usual, reason = super().learning_rate(width, adapter=adapter)
        if not adapter or width is None or width > NARROW_WIDTH:
            return usual, reason
        return max(usual, min(2 * usual, NARROW_RATE)), reason

    def questions(self, dataset: Any) -> Sequence[Question | None]:
        return Questions(len(dataset.answers), dataset.exchange) if isinstance(dataset, Packed) else ()


strategy = CausalLM
