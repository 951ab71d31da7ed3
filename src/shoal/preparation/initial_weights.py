"""Refuses a new run whose initial weights would load, but would not be used as they were trained."""

from __future__ import annotations

from pathlib import Path

from shoal.core.tasks import task_of
from shoal.data.tokenizer import has_tokenizer, load_tokenizer
from shoal.hub import added_tokens
from shoal.job import Job, published

_PROBE = "The tokens of this text: 0123, äß€."


def own_tokenizer(job: Job) -> Path | None:
    """The folder of ``model.weights`` or ``model.pretrained``, if it has a tokenizer."""
    if job.model.pretrained is not None:
        folder = published.model_folder(job)
    elif job.model.weights is not None:
        folder = (job.base / job.model.weights).parent
    else:
        return None
    return folder if has_tokenizer(folder) else None


def refuse_other_tokenizer(job: Job) -> None:
    """Raise a `UserError` if the job's tokenizer gives the ids other meanings than the one beside its weights.

    Special tokens may differ, as those of a base model and its chat model do. A job that initialises parts of
    ``model.weights`` anew, or resizes a pretrained vocabulary, may change the tokenizer on purpose.
    """
    model = job.model
    named = job.data.tokenizer
    is_deliberate = model.fresh if model.pretrained is None else "vocab_size" in model.args
    if job.data.source not in published.TEXT_SOURCES or named == model.pretrained or is_deliberate:
        return
    if (folder := own_tokenizer(job)) is None or (named == "bytes" and job.data.source == "tokens"):
        return
    if named == "bytes":
        differs = load_tokenizer(str(folder.absolute()), job.base).encode(_PROBE) != list(_PROBE.encode())
    else:
        used = {number: token for token, number in added_tokens.vocabulary(job.base / published.tokenizer(job)).items()}
        own = added_tokens.vocabulary(folder)
        differs = any(used.get(number, token) != token and not _is_special(token) for token, number in own.items())
    if differs:
        problem = "the initial weights were trained with another tokenizer, the one beside them"
        hint = "leave it out" if model.weights is None else f'write "{Path(model.weights).parent.as_posix()}"'
        raise job.error("data.tokenizer", problem, hint=hint)


def refuse_other_reference(job: Job) -> None:
    """Raise a `UserError` if DPO continues an adapter. Its reference would not be the model with which it begins."""
    if job.model.adapt.initial is not None and task_of(job) == "dpo":
        problem = "DPO cannot continue an adapter, because its reference is the model with the adapter switched off"
        raise job.error(
            "model.task", problem, hint="write the adapted model with `shoal export --merge`, and start from that"
        )


def _is_special(token: str) -> bool:
    return len(token) > 2 and token[0] + token[-1] in ("<>", "[]")
