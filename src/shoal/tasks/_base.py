"""The interface of a task. Its defaults describe a model that learns from the job's ``[data]`` with ``model.loss``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from shoal.data import Corpus
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.model import NEXT_TOKEN, PRETRAINED, TASK_KEYS
from shoal.models import heads, losses
from shoal.models.build import Loss, load_loss
from shoal.models.generation.decoding import Prompt
from shoal.tasks import _corpora

Batch = tuple[Tensor, ...]
"""CPU tensors whose first dimension runs over the samples."""
Generate = Callable[[Sequence[Prompt]], Awaitable[list[list[int]]]]
"""Returns, for each prompt, the tokens that the model writes with its current weights."""


@dataclass(frozen=True, slots=True)
class Prediction:
    """What ``shoal chat`` prints for an input: `text`, or with ``--json`` the `fields`."""

    text: str
    fields: Mapping[str, Any]


Question = tuple[Sequence[int], Sequence[int]]
"""The ids of a prompt, and those of the right answer."""
Predictor = Callable[[str], Sequence[Prediction]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Defaults:
    """What ``shoal finetune`` chooses for a task.

    Args:
        records_per_step: twice as many are taken of a large dataset.
        small_models_whole: a small model trains all its parameters instead of an adapter.
        truncates_outliers: the sequence need not hold the longest records, because every sample is padded to it.
        sample_tokens: the length of the text that is generated before and after training.
        rank: of the adapter.
    """

    records_per_step: int = 16
    small_models_whole: bool = False
    truncates_outliers: bool = False
    sample_tokens: int = 0
    rank: int = 16


@dataclass(frozen=True, slots=True)
class Metric:
    """A mean that progress reports have in the field `name`. One with the `unit` "%" lies between 0 and 1."""

    name: str
    unit: str = ""


class Task:
    """What the model of `job` learns. It is made anew wherever it is needed, so it keeps no state."""

    purpose: ClassVar[str] = "use the loss that is named"
    """The reason that ``shoal finetune`` prints beside the task's name."""
    defaults: ClassVar[Defaults] = Defaults()
    keys: ClassVar[tuple[str, ...]] = ()
    """Those of `TASK_KEYS` that it reads."""

    head: ClassVar[str | None] = None
    """The head of a pretrained model, one of those in `shoal.models.heads`; None keeps the saved class."""
    continues_text: ClassVar[bool] = True
    """Its text comes as windows of inputs and next tokens, which may be packed."""
    checked: ClassVar[bool] = False
    """Fused operators and pipeline stages are first tried on a miniature of a Hugging Face model."""
    causal: ClassVar[bool] = False
    """That trial also refuses a model that sees later tokens."""
    has_common_prefixes: ClassVar[bool] = False
    """A sample has several sequences that begin alike."""

    sample_name: ClassVar[str] = ""
    """What the loss and the throughput count; empty for tokens."""
    target_name: ClassVar[str] = ""
    """What they count instead, if that is not the sample."""
    metrics: ClassVar[tuple[Metric, ...]] = ()
    objective: ClassVar[str] = ""
    """The metric that should rise, if the training loss says nothing. The held-out loss is its negative."""
    loss_unit: ClassVar[str] = "nats"
    accuracy_name: ClassVar[str] = "accuracy"
    accuracy_meaning: ClassVar[str] = ""
    """Follows the percentages in a run's summary."""
    announced: ClassVar[bool] = True
    """A run's first line names the task."""

    generates: ClassVar[bool] = True
    """The model answers by writing text. Otherwise `predictor` answers."""
    translates: ClassVar[bool] = False
    """The model is an encoder-decoder, whose answer does not continue its input."""
    always_chats: ClassVar[bool] = False
    """Prompts get a chat template, even if neither the tokenizer nor the job has one."""

    def __init__(self, job: Job) -> None:
        self.job = job

    @property
    def name(self) -> str:
        return self.job.model.task

    @property
    def classifies(self) -> bool:
        return self.head in heads.CLASSIFIERS

    @property
    def shares_prefixes(self) -> bool:
        """Whether those are computed as a prefix tree. That is tried on a miniature, which needs a known factory."""
        model = self.job.model
        is_built_in = model.factory == PRETRAINED and model.loss == NEXT_TOKEN
        return self.has_common_prefixes and model.share_prefixes and is_built_in

    @property
    def ignored_keys(self) -> list[str]:
        """The keys of ``[model]`` that only other tasks read."""
        return [key for key in TASK_KEYS if key not in self.keys]

    @property
    def makes_batches(self) -> bool:
        """Whether it overrides `make_batch`."""
        return type(self).make_batch is not Task.make_batch

    @property
    def predicts(self) -> bool:
        """Whether `predictor` can answer for this job."""
        return type(self).predictor is not Task.predictor

    def corpus(self) -> Corpus | Dataset[Any]:
        """The training and held-out samples. They may depend on ``[model]``, ``[data]`` and ``run.seed``. Of a torch
        dataset, the share ``data.held_out`` is held out.

        Raises:
            UserError: the data does not suit the task, or cannot be read.
        """
        return _corpora.default(self.job)

    def check(self, corpus: Corpus) -> None:
        """Before a run starts, raise a `UserError` for whatever would make it fail."""

    def cached_tokens(self, corpus: Corpus) -> int:
        """The tokens in the key-value cache that plans leave room for, if it generates during training."""
        return 0

    def loss(self) -> Loss:
        """The loss that the job names, or else `default_loss`.

        Raises:
            UserError: it cannot be imported, or the job cannot train with it.
        """
        if self.job.model.loss == NEXT_TOKEN:
            return self.default_loss()
        return load_loss(self.job.model.loss, base=self.job.base)

    def default_loss(self) -> Loss:
        """``loss(model, batch)``, which returns the sum over the batch's targets and their number."""
        return losses.next_token

    async def make_batch(self, corpus: Corpus, step: int, samples: Sequence[int], generate: Generate) -> Batch:
        """The training micro-batch of `samples` in `step`. Planning and evaluation read the corpus instead, so its
        batches must have the same form, and be at least as large.

        Every stage of a pipeline calls it with the same arguments, and gets the same tokens from `generate`. All must
        ask for the same prompts and return the same batch, so derive random numbers from `step` and `samples`.
        """
        return corpus.train.batch(samples)

    def optimised(self, batch: Batch) -> Batch:
        """A batch of the corpus in a form for which the loss takes less work. Planners measure the original."""
        return batch

    def factory_arguments(self, corpus: Corpus) -> dict[str, Any]:
        """What the model's factory gets if it has such parameters."""
        if self.head is None:
            return {}
        return {"task": self.head, "labels": getattr(corpus, "labels", None), "pad": getattr(corpus, "pad", None)}

    def before_adapting(self, model: nn.Module) -> list[str]:
        """Prepare `model` for its adapter, and return the paths of the modules that train in full beside it."""
        if self.classifies:
            heads.freeze_statistics(model)
        fresh = self.job.model.fresh or ()
        named = self.job.model.adapt.modules_to_save or ()
        return heads.trained_whole(model, classifier=self.classifies, fresh=fresh, named=named)

    def learning_rate(self, width: int | None, *, adapter: bool) -> tuple[float, str]:
        """The peak learning rate that ``shoal finetune`` chooses for a model of this hidden size, and the reason."""
        if adapter:
            return 5e-4, "for adapters of an encoder"
        return 5e-5, "for all weights of an encoder"

    def questions(self, dataset: Any) -> Sequence[Question | None]:
        """The records of the corpus's `dataset`, for ``shoal evaluate``; None for one that has no answer to compare."""
        return ()

    def predictor(self, model: nn.Module, device: torch.device) -> Predictor:
        """A function that answers the user's input in ``shoal chat``, for a model that writes no text."""
        raise UserError("this task does not answer prompts", key="model.task", value=self.name)
