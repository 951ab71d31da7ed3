"""What several built-in tasks share: generators write text, and scorers rank labels."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

import torch
from torch import nn

from shoal.data.tokenizer import load_tokenizer
from shoal.job import published
from shoal.models import hugging_face
from shoal.tasks._base import Defaults, Prediction, Predictor, Question, Task

LORA_RATE = 2e-4
"""The usual peak learning rate of LoRA on a model of `REFERENCE_WIDTH`. Narrower models need more."""
REFERENCE_WIDTH = 4096
SHOWN_LABELS = 5


class Questions(Sequence[Question | None]):
    """A sequence of `count` questions that are read when they are needed."""

    def __init__(self, count: int, read: Callable[[int], Question | None]) -> None:
        self._indices = range(count)
        self._read = read

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, index: Any) -> Any:
        return self._read(self._indices[index])


class Generator(Task):
    """A task whose model writes text."""

    checked = True
    defaults = Defaults(records_per_step=8)

    def learning_rate(self, width: int | None, *, adapter: bool) -> tuple[float, str]:
        width = REFERENCE_WIDTH if width is None else width
        rate = LORA_RATE * (REFERENCE_WIDTH / width) ** 0.8
        if adapter:
            return rate, f"for adapters at a width of {width:,}"
        return rate / 10, f"for all weights at a width of {width:,}"


class Policy(Generator):
    """A task that compares several answers to one prompt by their probabilities."""

    continues_text = False
    causal = True
    always_chats = True
    has_common_prefixes = True

    def before_adapting(self, model: nn.Module) -> list[str]:
        for module in model.modules():
            if isinstance(module, nn.Dropout):
                module.p = 0.0  # otherwise two passes would give an answer different probabilities
        return super().before_adapting(model)


class Scorer(Task, ABC):
    """A task whose model answers with its likeliest labels, through a pipeline of transformers."""

    checked = True
    continues_text = False
    generates = False
    pipeline_name: ClassVar[str]

    @property
    def predicts(self) -> bool:
        return self.job.model.pretrained is not None

    def predictor(self, model: Any, device: torch.device) -> Predictor:
        import transformers

        inner: nn.Module = model.get_base_model() if hasattr(model, "peft_config") else model  # with the adapters
        make_pipeline: Any = transformers.pipeline
        preprocessors = self.preprocessors()
        with hugging_face.quiet():
            pipeline = make_pipeline(self.pipeline_name, model=inner, device=device, **preprocessors)

        def predict(text: str) -> list[Prediction]:
            scores = self.scores(pipeline, text.encode(errors="replace").decode())
            rankings = scores if isinstance(scores[0], list) else [scores]
            return [_prediction(ranking) for ranking in rankings]

        return predict

    def preprocessors(self) -> dict[str, Any]:
        """The pipeline's arguments that prepare its input."""
        tokenizer: Any = load_tokenizer(published.tokenizer(self.job), self.job.base)
        return {"tokenizer": tokenizer.transformers}

    @abstractmethod
    def scores(self, pipeline: Any, text: str) -> list[Any]:
        """The result of `pipeline` for the user's input: one ranking, or a list of them."""


def _prediction(ranking: list[dict[str, Any]]) -> Prediction:
    labels = [{"label": entry.get("label", entry.get("token_str")), "score": entry["score"]} for entry in ranking]
    lines = [f"{entry['score']:6.1%}  {' '.join(str(entry['label']).split())}" for entry in labels]
    return Prediction("\n".join(lines), {"labels": labels})
