"""Continuous batching: prompts join the answers that are being written, between any two tokens.

New prompts get a pass of their own, after which their caches are joined with the others. Answers that cannot share a
pass take turns. Memory is counted by actual lengths; if it runs out, the newest answer waits and is computed again.
`Batching` depends only on the calls made to it, so the stages of a pipeline each keep an equal one.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from torch import nn

from shoal.models.generation.decoding import BATCH, Decoder, ModelInterface
from shoal.models.generation.sampling import Constraint, Prompt, TokenSampler

MOST_PADDING = 1024
"""Answers share a pass only within a band of lengths that is this wide."""
HEADROOM = 64
"""A prompt is admitted if all answers can then grow by this many tokens."""


@dataclass(slots=True, eq=False)
class Draft:
    """An answer that is being written.

    Args:
        cohort: the same for those that were admitted together.
        is_cached: it has had a pass since then.
        samplers, decoders: by stage. A decoder holds the cache of its last pass.
    """

    number: int
    prompt: Prompt
    tokens: list[int] = field(default_factory=list[int])
    cohort: int = 0
    is_cached: bool = False
    samplers: dict[int, TokenSampler] = field(default_factory=dict[int, TokenSampler])
    decoders: dict[int, Decoder] = field(default_factory=dict[int, Decoder])

    @property
    def length(self) -> int:
        return len(self.prompt.ids) + len(self.tokens)

    @property
    def problem(self) -> str:
        """Why its token could not be drawn."""
        return "".join(sampler.problem for sampler in self.samplers.values())


class Batching:
    """Chooses the answers of each pass.

    Args:
        most_tokens: in all caches, with their padding. A single answer may have more.
    """

    def __init__(self, model: nn.Module, most_tokens: int, *, in_float64: bool = False) -> None:
        self._interface = ModelInterface(model)
        self._takes_batches = self._interface.takes_batches(in_float64=in_float64)
        self._most_tokens = most_tokens
        self._most_answers = BATCH
        self._numbers = itertools.count()
        self._waiting = list[Draft]()
        self._running = list[Draft]()
        """First the one whose last pass is longest ago."""

    def add(self, prompt: Prompt) -> Draft:
        self._waiting.append(Draft(next(self._numbers), prompt))
        return self._waiting[-1]

    def remove(self, draft: Draft) -> None:
        draft.decoders.clear()
        for drafts in (self._waiting, self._running):
            if draft in drafts:
                drafts.remove(draft)

    def restart(self, most_tokens: int, most_answers: int) -> None:
        """Drop all caches, and go on within other limits."""
        self._most_tokens = most_tokens
        self._most_answers = most_answers
        while self._running:
            self._postpone_newest()

    def _postpone_newest(self) -> None:
        newest = max(self._running, key=lambda draft: draft.number)
        self.remove(newest)
        newest.is_cached = False
        self._waiting.insert(0, newest)

    def next_pass(self) -> list[Draft]:
        """The answers to which the caller adds a token, or which it removes. Empty if none is left."""
        while not self._fit(self._running, 0):
            self._postpone_newest()
        cohort = next(self._numbers)
        while self._waiting and self._fit([*self._running, self._waiting[0]], HEADROOM):
            self._running.append(self._waiting.pop(0))
            self._running[-1].cohort = cohort
        batch = [draft for draft in self._running if self._group(draft) == self._group(self._running[0])]
        self._running = [*(draft for draft in self._running if draft not in batch), *batch]
        for draft in batch:
            draft.is_cached = True
        return batch

    def _group(self, draft: Draft) -> Hashable:
        prompt = draft.prompt
        if not self._takes_batches:
            return draft.number
        if self._interface.translates:  # its decoder takes no padding
            return prompt.base, prompt.context, draft.cohort, len(draft.tokens)
        if draft.length >= min(prompt.context, self._interface.rescaled_at or prompt.context):
            return draft.number
        return prompt.base, prompt.context, draft.is_cached, draft.length // MOST_PADDING

    def _fit(self, drafts: Sequence[Draft], growth: int) -> bool:
        lengths = (
            min(draft.length + growth, len(draft.prompt.ids) + draft.prompt.max_tokens, draft.prompt.context)
            for draft in drafts
        )
        return len(drafts) <= 1 or (len(drafts) <= self._most_answers and _padded(lengths) <= self._most_tokens)


def _padded(lengths: Iterable[int]) -> int:
    bands = [list(band) for _, band in itertools.groupby(sorted(lengths), lambda length: length // MOST_PADDING)]
    return sum(len(band) * band[-1] for band in bands)


def next_tokens(
    batch: Sequence[Draft],
    create: Callable[[Mapping[int, Prompt]], Decoder],
    constraint_of: Callable[[Prompt], Constraint | None],
    stage: int = 0,
) -> list[int]:
    """One pass of a model, or of one `stage`, over a batch from `Batching.next_pass`.

    Args:
        create: returns a new decoder for these prompts.
    """
    written = {draft.number: draft.tokens for draft in batch}
    decoder = batch[0].decoders.get(stage)
    if decoder is None or not decoder.continues(written) or any(d.decoders.get(stage) is not decoder for d in batch):
        decoder = create({draft.number: draft.prompt for draft in batch})
        decoder.take_over(written, [draft.decoders.get(stage) for draft in batch])
        for draft in batch:
            if stage not in draft.samplers:
                draft.samplers[stage] = decoder.samplers[draft.number]
                draft.samplers[stage].constraint = constraint_of(draft.prompt)
            decoder.samplers[draft.number] = draft.samplers[stage]
            draft.decoders[stage] = decoder
    tokens = decoder.next_tokens(written)
    return [tokens[draft.number] for draft in batch]
