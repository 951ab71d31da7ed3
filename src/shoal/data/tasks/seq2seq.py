"""Encoder-decoder models: a record's prompt goes to the encoder, and its answer is the decoder's target."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torch import Tensor

from shoal.data.packing import IGNORE
from shoal.data.records import Forms, blaming, digest_of
from shoal.data.tasks import fields
from shoal.data.tasks.reading import Request, refuse_marked_parts
from shoal.data.tasks.store import Entry, Layout, Rows, attention_mask, padded
from shoal.data.tokenizer import Part, Tokenizer
from shoal.data.turns import is_learned
from shoal.errors import UserError


class Answered(Layout):
    """Rows: the prompt and the answer. See `shoal.models.losses.seq2seq`."""

    rows = 2
    has_prompts = True

    def batch(self, samples: Sequence[Rows], widths: Sequence[int]) -> tuple[Tensor, ...]:
        prompts, answers = zip(*samples, strict=True)
        inputs = padded(prompts, widths[0], self.settings["pad"]), attention_mask(prompts, widths[0])
        return *inputs, padded(answers, widths[1], IGNORE)

    def texts(self, sample: Rows, tokenizer: Tokenizer) -> dict[str, list[Part]]:
        prompt, answer = (tokenizer.decode(row.tolist()) for row in sample)
        return {"encoder": [(prompt, False)], "decoder": [(answer, True)]}


def entries(request: Request) -> Iterator[Entry]:
    """Of a conversation, the last answer is the target, and the messages before it are joined by empty lines."""
    accounting, unknown = request.accounting, request.transformers.unk_token_id
    keeps_lines = "\n" in request.tokenizer.decode(request.tokenizer.encode("a\na"))
    for file in request.files():
        names = request.fields or fields.source_and_target(file.first)
        forms = Forms(file.first, file.name, names, text_only=request.text_only)
        for place, record in file:
            with blaming(place):
                reading = forms.read(record)
            accounting.fields(place, record, reading.used)
            reading.account(accounting, place)
            if isinstance(reading.sample, str):
                problem = f"{place} is a single text, but an encoder-decoder model needs a prompt and an answer"
                raise UserError(problem, key="data.fields", hint='write fields = ["…", "…"] to name both')
            turns = [] if reading.sample is None else request.system_prompts.applied(reading.sample).turns
            *earlier, last = [k for k, turn in enumerate(turns) if is_learned(turn)] or [0]
            if not last:
                accounting.drop(place, reading.dropped or "no prompt before the answer")
                continue
            if earlier:
                accounting.note(place, "only the last of several answers is learned")
            with blaming(place):
                refuse_marked_parts([turns[last]])
            prompt = "\n\n".join(request.contents(place, turns[: last + 1], as_prompt=True)[:last])
            source, length = request.framed(place, "prompt", text=prompt)
            target, answer_length = request.framed(place, "answer", text_target=turns[last]["content"])
            if unknown in target["input_ids"][:-1]:  # the end token may double as the unknown one
                accounting.note(place, "the answer has characters that the tokenizer cannot write")
            if "\n" in turns[last]["content"].strip() and not keeps_lines:
                accounting.note(place, "the answer has line breaks, which the tokenizer cannot write")
            request.note_unknown_tokens(place, "prompt", source["input_ids"])
            rows, longest = (source["input_ids"], target["input_ids"]), max(length, answer_length)
            yield Entry(
                place=place, validation=file.validation, samples=[rows], digest=digest_of(prompt), tokens=longest
            )
