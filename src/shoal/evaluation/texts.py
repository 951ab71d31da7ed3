"""Evaluates a language model on raw text: its loss per token, and its bits per byte.

A run's held-out text is scored in the windows of training. Each document of other text is scored by itself, in windows
that follow each other. Its first token is predicted from a beginning or an end of text, and its end is not scored.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from shoal.core import loading
from shoal.core.raw_text import learns_raw_text
from shoal.core.tasks import load_task
from shoal.data import formats, shards
from shoal.data.accounting import Accounting
from shoal.data.content import plain
from shoal.data.packing import IGNORE
from shoal.data.records.names import TEXTS
from shoal.data.shards.corpus import sources_of
from shoal.data.shards.readers import Piece, pieces_of
from shoal.data.shards.surveying import readable
from shoal.data.tasks.fields import first_records_in
from shoal.data.text_bytes import bits, target_bytes
from shoal.data.tokenizer import Tokenizer
from shoal.errors import UserError
from shoal.evaluation.metrics import BITS_PER_BYTE, LOSS, Score, ratio_score
from shoal.evaluation.results import BASE, HELD_OUT, TRAINED, Evaluation
from shoal.evaluation.samples import DATA, held_out, shuffled
from shoal.inference.local_model import LocalModel
from shoal.job import Job, published
from shoal.models.lean.head import deferring
from shoal.models.losses import logits_of, next_token, token_losses
from shoal.utils.progress import Tell
from shoal.utils.text import size

LIMIT = 250
PASSAGE_BYTES = 4096
"""The size of the passages that are drawn from a text with more than ``--limit`` of them."""
HELD_OUT_TOKENS = 1 << 18
"""The most of a run's held-out text that is scored by default."""
LONGEST_WINDOW = 2048
"""The default of ``--sequence`` for a model that no run has trained on raw text, unless its context is shorter."""
PASS_TOKENS = 2048
"""The tokens of a forward pass, unless one window has more."""

Window = tuple[Tensor, ...]
"""Inputs and targets of the same length, and the positions of packed records."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Text:
    """A text to be scored.

    Args:
        windows: gives them anew for each model, so that few are in memory.
        count: the number of windows, if it is known beforehand.
        available: the windows from which they were drawn.
        nbytes: the size of whole documents, whose `count` is not known. A tokenizer may normalise them.
        sources: of a mixture, the name of each window's.
    """

    name: str
    tokenizer: Tokenizer
    windows: Callable[[], Iterable[Window]]
    count: int = 0
    available: int = 0
    nbytes: int = 0
    notes: Sequence[str] = ()
    sources: Sequence[str] = ()


def predicts_text(job: Job) -> bool:
    """Whether the job's model is a causal language model whose tokenizer Shoal knows."""
    task = load_task(job)
    return task.generates and not task.translates and job.data.source in published.TEXT_SOURCES


def window_length(job: Job, given: int | None, *, default: int) -> int:
    """The tokens of a window. Raises `UserError` if the `given` number exceeds the model's context."""
    context = published.context_length(job)
    if given is not None and given > context:
        raise UserError(f"the model sees at most {context:,} tokens", key="--sequence", value=given, hint="lower it")
    return given or min(default, context)


def held_out_text(job: Job, tokenizer: Tokenizer, limit: int | None) -> Text:
    """At most `limit` of the run's held-out windows. Raises `UserError` if it has none."""
    dataset = held_out(job).dataset
    names = sources_of(dataset)
    order = range(len(dataset)) if names else shuffled(len(dataset))  # a mixture's first ones have every source
    chosen = sorted(order[: limit or max(1, HELD_OUT_TOKENS // job.data.sequence)])

    def windows() -> Iterator[Window]:
        return (tuple(rows[0] for rows in dataset.batch([index])) for index in chosen)

    sources = [names[index] for index in chosen] if names else ()
    return Text(
        name=HELD_OUT, tokenizer=tokenizer, windows=windows, count=len(chosen), available=len(dataset), sources=sources
    )


def text_in(
    files: Sequence[Path], name: str, job: Job, tokenizer: Tokenizer, *, sequence: int, limit: int | None
) -> Text:
    """The documents in text files or in the text field of records, or `limit` passages from all over them.

    Raises:
        UserError: there is no text, or it cannot be read.
    """
    survey = _survey(files, job)
    if survey.has_ids:
        raise UserError("it holds token ids", key=DATA, value=name, hint="name the text from which they were made")
    most_bytes = (limit or LIMIT) * PASSAGE_BYTES
    notes = [f"{label} {text}" for label, text in _accounting_rows(survey) if label == "dropped"]
    if survey.bytes > most_bytes:
        notes.append(f"these are passages from all over {size(survey.bytes)}; a higher --limit scores more")

    def pieces() -> Iterator[Piece]:
        if survey.bytes > most_bytes:
            yield from (Piece(passage.encode(), True, True) for passage in survey.sample(most_bytes))
            return
        with readable():
            for part in (part for each in survey.train for part in each.shard.parts):
                yield from pieces_of(part, survey.reading)

    return Text(
        name=name,
        tokenizer=tokenizer,
        windows=lambda: _windows(pieces(), tokenizer, sequence),
        nbytes=sum(len(piece.content) for piece in pieces()),
        notes=notes,
    )


def _survey(files: Sequence[Path], job: Job) -> shards.Survey:
    """Records are read if they have a text, or the run's own text field."""
    read = partial(shards.survey, [str(file) for file in files], Path.cwd(), encoding=job.data.encoding, held_out=0.0)
    try:
        return read(fields=_text_field(files, job))
    except UserError as error:
        hints = {
            "data.fields": 'name text files, or records with the field "text"',
            "data.encoding": f"name text files in {job.data.encoding or 'UTF-8'}",
        }
        if error.key is None or not error.key.startswith("data."):
            raise
        hint = hints.get(error.key, error.hint)
        raise UserError(
            error.problem, key=DATA, value=error.value if error.key == "data.files" else None, hint=hint
        ) from error


def _text_field(files: Sequence[Path], job: Job) -> Sequence[str] | None:
    """None if no ``data.fields`` are needed. Raises a `UserError` if the files have other records than texts."""
    records = first_records_in(files[:1], job.data.encoding) if all(map(formats.reader, files)) else []
    names = {name for record in records for name in record}
    if not names or any(plain(name) in TEXTS for name in names):
        return None
    if job.data.fields is None or len(job.data.fields) > 1 or job.data.fields[0] not in names:
        raise UserError(f'{files[0].name} has no field "{TEXTS[0]}"', key="data.fields")
    return job.data.fields


def _accounting_rows(survey: shards.Survey) -> list[tuple[str, str]]:
    return Accounting.from_json(survey.accounting).rows() if survey.accounting else []


def are_documents(files: Sequence[Path], job: Job) -> bool:
    """Whether the files are texts, or records with the text field of the run's own raw text."""
    if not all(map(formats.reader, files)):
        return True
    if not learns_raw_text(job, loading.outline(job)):
        return False
    with suppress(UserError):
        return _survey(files, job).bytes > 0
    return False


def _windows(pieces: Iterable[Piece], tokenizer: Tokenizer, sequence: int) -> Iterator[Window]:
    """Without a token that could precede a document, its first one is not scored."""
    opening = tokenizer.begin[-1:] or tokenizer.end
    ids = list[int]()
    for content, opens, closes in pieces:
        assert isinstance(content, bytes)
        ids = [*opening] if opens else ids
        ids += np.concatenate([*tokenizer.pieces(content)]).tolist()
        starts = range(0, len(ids) - (1 if closes else sequence), sequence)
        for start in starts:
            window = torch.tensor(
                [*(tokenizer.begin[-1:] or ids[start : start + 1]), *ids[start + 1 : start + sequence + 1]]
            )
            yield window[:-1], window[1:]
        ids = ids[len(starts) * sequence :]


def evaluate(local: LocalModel, text: Text, tell: Tell, *, models: Sequence[str], step: int | None) -> Evaluation:
    """The scores of the `models`, of which `BASE` is the initial one of a run.

    Raises:
        UserError: the text has nothing to predict.
    """
    scores = dict[str, dict[str, Score]]()
    tokens = nbytes = np.zeros(0)
    for name in reversed(models):  # the trained model is loaded, and the base model may have to replace it
        scorer = f" by the {name} model" if name in (BASE, TRAINED) else ""
        activity = f"{'windows' if text.count else 'kB'} scored{scorer}"
        nats, tokens, nbytes = _sums(local, local.initial if name == BASE else local.model, text, tell, activity).T
        if not nbytes.sum():
            raise UserError("it has no text to predict", key=DATA, value=text.name, hint="name a longer text")
        if text.nbytes and (text.tokenizer.begin or text.tokenizer.end):
            nbytes *= text.nbytes / nbytes.sum()
        scores[name] = {LOSS: ratio_score(nats, tokens), BITS_PER_BYTE: ratio_score(nats * bits(1.0), nbytes)}
        for source in dict.fromkeys(text.sources):
            own = np.array(text.sources) == source
            scores[name][f"{BITS_PER_BYTE} of {source}"] = ratio_score(nats[own] * bits(1.0), nbytes[own])
    return Evaluation(
        data=text.name,
        step=step,
        samples=len(tokens),
        available=text.available or len(tokens),
        tokens=int(tokens.sum()),
        bytes=round(nbytes.sum()),
        scores={name: scores[name] for name in models},
        notes=[*text.notes],
    )


def _sums(local: LocalModel, model: nn.Module, text: Text, tell: Tell, activity: str) -> np.ndarray:
    """A row for each window: its loss in nats, its targets, and their bytes."""
    sums: list[np.ndarray] = [np.zeros((0, 3))]
    total = text.count or math.ceil(text.nbytes / 1000)
    done = 0.0
    for batch in _batches(text.windows()):
        tell(min(int(done), total), total, activity)
        with local.computing(model):
            nats = _losses(model, tuple(rows.to(local.device) for rows in batch)).cpu()
        nbytes = target_bytes(text.tokenizer, batch)
        sums.append(np.stack([nats.double().numpy(), (batch[1] != IGNORE).sum(1).numpy(), nbytes], axis=1))
        done += len(nbytes) if text.count else nbytes.sum() / 1000
    return np.concatenate(sums)


def _losses(model: nn.Module, batch: Window) -> Tensor:
    """The sum for each row."""
    inputs, targets, *positions = batch
    if positions:
        return torch.stack([next_token(model, tuple(rows[k : k + 1] for rows in batch))[0] for k in range(len(inputs))])
    with deferring(model):
        output = model(inputs)
    return token_losses(logits_of(output), targets).sum(1)


def _batches(windows: Iterable[Window]) -> Iterator[Window]:
    """Neighbouring windows, padded at their ends, where a causal model does not see it."""
    rows = list[Window]()
    longest = 0
    for window in windows:
        longest = max(longest, len(window[0]))
        if rows and longest * (len(rows) + 1) > PASS_TOKENS:
            yield _padded(rows)
            rows = []
            longest = len(window[0])
        rows.append(window)
    if rows:
        yield _padded(rows)


def _padded(rows: Sequence[Window]) -> Window:
    pad = partial(nn.utils.rnn.pad_sequence, batch_first=True)
    columns = zip(*rows, strict=True)
    return tuple(pad([*column], padding_value=value) for column, value in zip(columns, (0, IGNORE, 0), strict=False))
