"""Evaluates a classifier: its most likely classes are compared with the labels in the data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch

from shoal.core import loading
from shoal.data.tasks.images import Images
from shoal.data.tasks.store import Sequences
from shoal.errors import UserError
from shoal.evaluation.metrics import class_scores, confusion
from shoal.evaluation.overlap import count_overlap, overlap_notes
from shoal.evaluation.results import BASE, TRAINED, Evaluation, Prediction, examples_of
from shoal.evaluation.samples import Samples, shuffled
from shoal.inference.answer_weights import Use
from shoal.inference.answering import ModelSource
from shoal.inference.local_model import LocalModel
from shoal.job import published
from shoal.models.losses import class_logits
from shoal.utils.progress import Tell

LIMIT = 2000
BATCH = 16


def evaluate(
    source: ModelSource, samples: Samples, tell: Tell, *, limit: int | None
) -> tuple[Evaluation, list[Prediction]]:
    """Evaluate at most `limit` of the `samples`.

    Raises:
        UserError: the model does not fit on this machine, or the data has other classes.
    """
    job = source.prepared.job
    if source.stages:
        raise UserError("a classifier's stages cannot answer", key="--stages", hint="leave it out")
    classes = getattr(loading.outline(job), "labels", None)
    if getattr(samples.corpus, "labels", None) != classes:
        raise UserError("the data's classes have changed since training", key="DATA", hint="name the data to evaluate")
    indices = sorted(shuffled(len(samples.dataset))[: limit or LIMIT])
    tell(0, 0, "loading the model")
    local = source.local(Use.EVALUATION)
    models = [BASE, TRAINED] if job.model.pretrained or job.model.weights else [TRAINED]
    layout = local.placement.layout
    size = BATCH if layout is None else min(BATCH, layout.samples(job.data.sequence))
    labels = list[int]()
    guesses = {model: list[int]() for model in models}
    for model in reversed(models):  # the trained model is loaded, and the base model may have to replace it
        labels.clear()
        for start in range(0, len(indices), size):
            tell(start, len(indices), f"samples classified by the {model} model")
            batch = getattr(samples.dataset, "tight_batch", samples.dataset.batch)(indices[start : start + size])
            labels += batch[-1].tolist()
            guesses[model] += _classified(local, model, batch, loading.DTYPES[job.run.precision])

    def named(numbers: Sequence[int]) -> list[str]:
        return [classes[number] if classes else str(number) for number in numbers]

    references = named(labels)
    names = {model: named(numbers) for model, numbers in guesses.items()}
    predictions = [
        Prediction(input=_input(samples, index), reference=references[k], **{m: names[m][k] for m in models})
        for k, index in enumerate(indices)
    ]
    notes = [f"always answering with the most frequent class would be right for {_majority(labels):.1%}"]
    if job.model.pretrained and [*published.configuration(job).get("id2label", {}).values()] != classes:
        notes.append("the base model does not know these classes, so its head is untrained")
    overlap = count_overlap(job, samples.dataset, indices, tell)
    notes += overlap_notes(overlap, len(indices))
    evaluation = Evaluation(
        data=samples.name,
        step=local.step,
        samples=len(indices),
        available=len(samples.dataset),
        overlap=overlap,
        scores={model: class_scores(guesses[model], labels) for model in models},
        confusion=confusion(names[TRAINED], references),
        notes=notes,
        examples=examples_of(predictions),
    )
    return evaluation, predictions


def _classified(local: LocalModel, name: str, batch: Sequence[torch.Tensor], dtype: torch.dtype) -> list[int]:
    inputs = [tensor.to(local.device, dtype if tensor.is_floating_point() else tensor.dtype) for tensor in batch[:-1]]
    model = local.initial if name == BASE else local.model
    with local.computing(model):
        return class_logits(model, inputs).argmax(-1).tolist()


def _majority(labels: Sequence[int]) -> float:
    return max(Counter(labels).values()) / len(labels)


def _input(samples: Samples, index: int) -> str:
    dataset = samples.dataset
    if isinstance(dataset, Sequences):
        return samples.corpus.decode(dataset[index][0].tolist())
    return dataset.images[index].name if isinstance(dataset, Images) else f"sample {index + 1}"
