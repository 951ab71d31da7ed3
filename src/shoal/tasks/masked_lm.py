"""Masked language modelling: an encoder such as BERT fills in masked tokens."""

from __future__ import annotations

from typing import Any

from shoal.data import Corpus
from shoal.errors import UserError
from shoal.job.model import MASKED_TOKEN
from shoal.models import heads, losses
from shoal.models.build import Loss
from shoal.tasks import _corpora
from shoal.tasks._base import Defaults
from shoal.tasks._families import SHOWN_LABELS, Scorer


class MaskedLM(Scorer):
    purpose = "fill in masked tokens"
    defaults = Defaults(small_models_whole=True)
    head = heads.MASKED_LM
    pipeline_name = "fill-mask"

    def corpus(self) -> Corpus:
        return _corpora.sequences(self.job, "masked-lm")

    def loss(self) -> Loss:
        if self.job.model.loss == MASKED_TOKEN:  # that loss masks its inputs, and this task's are masked already
            return self.default_loss()
        return super().loss()

    def default_loss(self) -> Loss:
        return losses.masked_lm

    def scores(self, pipeline: Any, text: str) -> list[Any]:
        limit = self.job.data.sequence
        truncation = {"truncation": True, "max_length": limit}
        tokenizer = pipeline.tokenizer
        if tokenizer.mask_token_id not in tokenizer(text, **truncation)["input_ids"]:
            hint = f"put {tokenizer.mask_token} into its first {limit:,} tokens"
            raise UserError("the model fills in masks, and the text has none", key="PROMPT", hint=hint)
        return pipeline(text, top_k=SHOWN_LABELS, tokenizer_kwargs=truncation)


strategy = MaskedLM
