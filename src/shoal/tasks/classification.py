"""Text classification: predict the label of a text, or of a pair of texts.

The model gets a new head, unless it was saved with the same labels. In ``shoal chat``, a tab separates two texts.
"""

from __future__ import annotations

from typing import Any

from shoal.data import Corpus
from shoal.models import heads, losses
from shoal.models.build import Loss
from shoal.tasks import _corpora
from shoal.tasks._base import Defaults
from shoal.tasks._families import SHOWN_LABELS, Scorer


class Classification(Scorer):
    purpose = "predict the label of a text"
    defaults = Defaults(small_models_whole=True)
    head = heads.TEXT_CLASSIFIER
    sample_name = "text"
    pipeline_name = "text-classification"

    def corpus(self) -> Corpus:
        return _corpora.sequences(self.job, "classification")

    def default_loss(self) -> Loss:
        return losses.classification

    def scores(self, pipeline: Any, text: str) -> list[Any]:
        first, tab, second = text.partition("\t")
        inputs = {"text": first, "text_pair": second} if tab else text
        return pipeline(inputs, top_k=SHOWN_LABELS, truncation=True, max_length=self.job.data.sequence)


strategy = Classification
