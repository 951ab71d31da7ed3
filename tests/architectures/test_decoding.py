"""Every causal language model of transformers decodes as its own ``generate`` does, whole and in two stages."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from architectures.sweep import kinds, save_miniature
from architectures.test_sweep import VARIED
from plain_generation import sample
from shoal.core.graph.modules import boundaries, eager
from shoal.models import hugging_face
from shoal.models.generation.batching import Batching, next_tokens
from shoal.models.generation.decoding import Decoder, Prompt, batches
from shoal.models.losses import next_token
from task_jobs import save_model

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("architectures")]

PROMPT = Prompt(ids=tuple(range(20, 31)), max_tokens=3, context=64)
UNEQUAL = [
    replace(PROMPT, ids=tuple(range(20, 20 + length)), max_tokens=answer)
    for length, answer in ((2, 4), (11, 2), (6, 3))
]
OTHER_INPUTS = ("camembert", "cpmant", "data2vec-text", "prophetnet", "roberta", "roberta-prelayernorm", "xlm")
OTHER_INPUTS += ("xlm-roberta", "xlnet", "xmod")
"""``generate`` gives them other positions or tokens than training does, so passes without a cache are the reference."""
CPU = torch.device("cpu")


def decoded(model: Any, prompts: Sequence[Prompt], spans: Sequence[Any] = ()) -> list[list[int]]:
    """The answers of the whole model, or of its stages with these `spans`."""
    answers: list[list[int]] = [[] for _ in prompts]
    runners = [eager.Runner(span) for span in spans]
    for group in batches(model, prompts, 1000):
        chosen = {index: prompts[index] for index in group}
        decoders = [Decoder(model, chosen, CPU, span.own) for span in spans] or [Decoder(model, chosen, CPU)]
        while written := {index: answers[index] for index in group if not prompts[index].ending(answers[index])}:
            result: Any = [] if spans else decoders[0].next_tokens(written)
            for runner, decoder in zip(runners, decoders, strict=False):
                result = runner(model, partial(decoder.next_tokens, written), result, lambda _: None)
            for index, token in result.items():
                answers[index].append(token)
    return answers


def joined(model: Any, prompts: Sequence[Prompt], spans: Sequence[Any] = ()) -> list[list[int]]:
    """As `decoded`, but the other prompts join the first one after its first token. A whole model computes
    them in pieces, as on a GPU."""
    batching = Batching(model, 1000)
    drafts = [batching.add(prompts[0])]
    runners = [eager.Runner(span) for span in spans]
    while batch := batching.next_pass():
        create = partial(Decoder, model, device=CPU, pass_tokens=8)
        tokens: Any = [] if spans else next_tokens(batch, create, lambda _: None)
        for stage, runner in enumerate(runners):
            create = partial(Decoder, model, device=CPU, layers=spans[stage].own)
            tokens = runner(model, partial(next_tokens, batch, create, lambda _: None, stage), tokens, lambda _: None)
        for draft, token in zip(batch, tokens, strict=True):
            draft.tokens.append(token)
            if draft.prompt.ending(draft.tokens):
                batching.remove(draft)
        drafts += map(batching.add, prompts[len(drafts) :])
    return [draft.tokens for draft in drafts]


def in_two_stages(model: Any, prompts: Sequence[Prompt]) -> list[list[int]] | None:
    """None if the model has no cut."""
    ids = torch.tensor([PROMPT.ids] * 2)
    with torch.enable_grad():
        cuts = boundaries.trace(model, next_token, (ids, ids)).cuts
    if (count := len(cuts.intervals)) < 2:
        return None
    ends = ((0, count // 2), (count // 2, count))
    spans = [cuts.span(*each, parameters=(), borrowed=(), by_block=False) for each in ends]
    answers = decoded(model, prompts, spans)
    assert len(prompts) == 1 or joined(model, prompts, spans) == answers
    return answers


@pytest.mark.parametrize("kind", [k if k in VARIED else pytest.param(k, marks=pytest.mark.slow) for k in kinds()])
@torch.no_grad()
def test_greedy_tokens_are_those_of_generate(tmp_path: Path, kind: str) -> None:
    try:
        save_miniature(kind, tmp_path)
        model, ids = hugging_face.pretrained(tmp_path).eval(), torch.tensor([PROMPT.ids])
        settings = {"max_new_tokens": PROMPT.max_tokens, "do_sample": False, "use_cache": True, "num_beams": 1}
        free = {"eos_token_id": None, "forced_eos_token_id": None, "attention_mask": torch.ones_like(ids)}
        wanted = model.generate(ids, **settings, **free)[0, ids.shape[1] :].tolist()
    except Exception as error:
        if kind in VARIED:
            raise
        pytest.skip(f"transformers cannot generate with a miniature: {error!r}")
    if kind in OTHER_INPUTS:
        wanted = sample(model, PROMPT.ids, tokens=PROMPT.max_tokens, context=64, temperature=0)[ids.shape[1] :]
    assert decoded(model, [PROMPT]) == [wanted]
    assert in_two_stages(model, [PROMPT]) in ([wanted], *[None] * (kind not in VARIED))
    if len(batches(model, UNEQUAL, 1000)) == 1:
        check_batch(model, in_stages=True)


def check_batch(model: Any, *, in_stages: bool) -> None:
    """Batched answers equal single ones in float64, or in float32 if only that has batches. Large weights make every
    token depend on its context."""
    if len(batches(model, UNEQUAL, 1000, in_float64=True)) == 1:
        model.double()
    if hasattr(model, "set_experts_implementation"):
        model.set_experts_implementation("eager")  # the grouped product has no float64
    torch.manual_seed(0)
    for parameter in model.parameters():
        if parameter.ndim > 1:
            parameter.normal_(std=0.3)
    single = [decoded(model, [prompt])[0] for prompt in UNEQUAL]
    assert decoded(model, UNEQUAL) == joined(model, UNEQUAL) == single
    assert not in_stages or in_two_stages(model, UNEQUAL) in (single, None)


@pytest.mark.parametrize("family", ["t5", "bart"])
@torch.no_grad()
def test_an_encoder_decoder_answers_a_batch_as_it_answers_each_prompt(tmp_path: Path, family: str) -> None:
    model = hugging_face.pretrained(save_model(tmp_path, family, vocab_size=64)).eval()
    assert len(batches(model, UNEQUAL, 1000)) == 1
    check_batch(model, in_stages=False)


def test_a_batch_is_limited_by_its_cache_and_by_the_context(tmp_path: Path) -> None:
    model = hugging_face.pretrained(save_model(tmp_path, "llama"))
    assert [len(group) for group in batches(model, [PROMPT] * 20, 10**6)] == [16, 4]
    assert batches(model, [PROMPT] * 3, 2 * (11 + 3)) == [[0, 1], [2]]
    assert batches(model, [PROMPT, replace(PROMPT, base=True), PROMPT], 1000) == [[0, 2], [1]]
    assert batches(model, [PROMPT, replace(PROMPT, max_tokens=60)], 1000) == [[0], [1]]
