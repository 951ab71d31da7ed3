"""Sequence to sequence: an encoder-decoder such as T5 generates the answer to a question."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from shoal.data import Corpus
from shoal.data.tasks.store import Sequences
from shoal.models import heads, losses
from shoal.models.build import Loss
from shoal.tasks import _corpora
from shoal.tasks._base import Question
from shoal.tasks._families import Generator, Questions


class Seq2Seq(Generator):
    purpose = "generate the answer from the encoded question"
    head = heads.SEQ2SEQ
    continues_text = False
    translates = True

    def corpus(self) -> Corpus:
        return _corpora.sequences(self.job, "seq2seq")

    def default_loss(self) -> Loss:
        return losses.seq2seq

    def questions(self, dataset: Any) -> Sequence[Question | None]:
        def read(index: int) -> Question:
            prompt, answer = dataset[index]
            return prompt.tolist(), answer.tolist()

        return Questions(len(dataset), read) if isinstance(dataset, Sequences) else ()


strategy = Seq2Seq
