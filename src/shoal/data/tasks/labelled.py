"""Sequence classification: records with a text, or a pair of texts, and a label."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from shoal.data.accounting import is_empty
from shoal.data.content import text_of
from shoal.data.records import blaming, digest_of
from shoal.data.tasks import fields, labels
from shoal.data.tasks.reading import Request
from shoal.data.tasks.store import Entry, Layout, Rows, attention_mask, padded
from shoal.data.tokenizer import Part, Tokenizer


class Labelled(Layout):
    """Rows: the ids, their token types (empty if all are 0) and the label. See `shoal.models.losses.classification`."""

    rows, counts_tokens = 3, False

    def batch(self, samples: Sequence[Rows], widths: Sequence[int]) -> tuple[Tensor, ...]:
        (ids, types, classes), width, left = zip(*samples, strict=True), widths[0], self.settings["pads_left"]
        inputs = padded(ids, width, self.settings["pad"], left=left), attention_mask(ids, width, left=left)
        typed = [padded(types, width, 0, left=left)] if widths[1] else []
        return *inputs, *typed, torch.tensor([int(row[0]) for row in classes])

    def texts(self, sample: Rows, tokenizer: Tokenizer) -> dict[str, list[Part]]:
        label = self.settings["labels"][sample[2][0]]
        return {"text": [(tokenizer.decode(sample[0].tolist()), False)], "label": [(label, True)]}


def entries(request: Request) -> Iterator[Entry]:
    """The records that have a text and a label."""
    accounting = request.accounting
    for file in request.files():
        *names, label_name = used = fields.labelled_fields(file.first, file.name, request.fields)
        for place, record in file:
            accounting.fields(place, record, used)
            if (missing := next((name for name in used if is_empty(record.get(name))), None)) is not None:
                accounting.drop(place, f'"{missing[:60]}" is missing or empty')
                continue
            with blaming(place):
                texts, label = [text_of(record[name]) for name in names], labels.name_of(record[label_name])
            found, length = request.framed(place, "text", **dict(zip(("text", "text_pair"), texts, strict=False)))
            request.note_unknown_tokens(place, "text", found["input_ids"])
            types = found.get("token_type_ids", ())
            rows = found["input_ids"], types if any(types) else ()
            yield Entry(
                place=place,
                validation=file.validation,
                samples=[rows],
                digest=digest_of(texts),
                tokens=length,
                label=label,
            )
