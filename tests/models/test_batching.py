"""Prompts that join a batch between tokens get the answers that they get alone."""

import random
from dataclasses import replace
from functools import partial

import pytest
import torch
import transformers

from shoal.models.generation.batching import Batching, next_tokens
from shoal.models.generation.decoding import Decoder, Prompt
from shoal.models.generation.sampling import Answer, TokenSampler, draw_tokens

pytestmark = pytest.mark.system
SMALL = {"vocab_size": 50, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "initializer_range": 0.5}
ATTENTION = {**SMALL, "num_attention_heads": 2, "num_key_value_heads": 1}
MODELS = {
    "llama": ("CausalLM", ATTENTION),
    "mistral": ("CausalLM", {**ATTENTION, "sliding_window": 6}),
    "lfm2": ("CausalLM", {**ATTENTION, "layer_types": ["conv", "full_attention"], "block_multiple_of": 16}),
    "bloom": ("CausalLM", {**SMALL, "n_head": 2}),
    "t5": ("Seq2SeqLM", {"vocab_size": 50, "d_model": 16, "d_ff": 16, "d_kv": 4, "num_layers": 1}),
}


def model_of(family):
    head, settings = MODELS[family]
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **settings)
    return getattr(transformers, f"AutoModelFor{head}").from_config(config).double().eval()


@torch.no_grad()
def answers(model, prompts, most_tokens=1000, pass_tokens=None):
    """One of `prompts` arrives before every second pass."""
    batching = Batching(model, most_tokens)
    create = partial(Decoder, model, device=torch.device("cpu"), pass_tokens=pass_tokens)
    drafts = []
    for count in range(1000):
        if count % 2 == 0 and len(drafts) < len(prompts):
            drafts.append(batching.add(prompts[len(drafts)]))
        if batch := batching.next_pass():
            for draft, token in zip(batch, next_tokens(batch, create, lambda _: None), strict=True):
                draft.tokens.append(token)
                if draft.prompt.ending(draft.tokens):
                    batching.remove(draft)
    return [draft.tokens for draft in drafts]


@pytest.mark.parametrize("family", MODELS)
def test_joining_leaving_and_eviction_change_no_answer(family, monkeypatch):
    monkeypatch.setattr("shoal.models.generation.batching.HEADROOM", 0)
    monkeypatch.setattr("shoal.models.generation.batching.MOST_PADDING", 12)
    model = model_of(family)
    rng = random.Random(0)
    prompts = []
    for seed in range(8):
        ids = tuple(rng.choices(range(3, 50), k=rng.randint(1, 12)))
        prompts.append(Prompt(ids=ids, max_tokens=rng.randint(1, 14), context=18, temperature=seed % 2, seed=seed))
    alone = [answers(model, [prompt])[0] for prompt in prompts]
    assert answers(model, prompts) == alone
    assert answers(model, prompts, most_tokens=28) == alone
    assert answers(model, prompts, most_tokens=28, pass_tokens=5) == alone


def test_a_newcomer_is_computed_once_and_then_shares_the_passes():
    model = model_of("llama")
    shapes = []
    model.register_forward_pre_hook(lambda _, inputs: shapes.append(tuple(inputs[0].shape)))
    answers(model, [Prompt(ids=(3, 4), max_tokens=6, context=64), Prompt(ids=(5,) * 9, max_tokens=3, context=64)])
    assert shapes == [(1, 2), (1, 1), (1, 1), (1, 9), (2, 1), (2, 1), (1, 1)]


@torch.no_grad()
def test_padded_prompts_are_computed_in_bounded_passes():
    model = model_of("llama")
    prompts = {n: Prompt(ids=tuple(range(3, 3 + n)), max_tokens=1, context=64) for n in (2, 7)}
    written = dict.fromkeys(prompts, ())
    whole = Decoder(model, prompts, torch.device("cpu")).next_tokens(written)
    shapes = []
    model.register_forward_pre_hook(lambda _, inputs: shapes.append(tuple(inputs[0].shape)))
    assert Decoder(model, prompts, torch.device("cpu"), pass_tokens=6).next_tokens(written) == whole
    assert shapes == [(2, 3), (2, 3), (2, 1)]


def test_memory_is_counted_by_actual_lengths():
    batching = Batching(model_of("llama"), 8192)
    drafts = [batching.add(Prompt(ids=(1,) * 24, max_tokens=4096, context=8192)) for _ in range(20)]
    assert batching.next_pass() == drafts[:16]
    for draft in drafts[:16]:
        draft.tokens += [1] * 776
    assert batching.next_pass() == drafts[:10]


@pytest.mark.parametrize(
    ("setting", "processor"),
    [
        ({"top_k": 3}, lambda: transformers.TopKLogitsWarper(3)),
        ({"top_p": 0.6}, lambda: transformers.TopPLogitsWarper(0.6)),
        ({"min_p": 0.3}, lambda: transformers.MinPLogitsWarper(0.3)),
        ({"repetition_penalty": 3.0}, lambda: transformers.RepetitionPenaltyLogitsProcessor(3.0)),
        ({"logit_bias": ((4, 2.0),)}, lambda: transformers.SequenceBiasLogitsProcessor({(4,): 2.0})),
        ({"frequency_penalty": 1.0}, lambda: transformers.SequenceBiasLogitsProcessor({(2,): -2.0, (3,): -1.0})),
        ({"presence_penalty": 1.0}, lambda: transformers.SequenceBiasLogitsProcessor({(2,): -1.0, (3,): -1.0})),
    ],
)
def test_sampling_settings_equal_the_processors_of_transformers(setting, processor):
    plain = Prompt(ids=(1,), max_tokens=9, context=64, temperature=1.0)
    ours, theirs = (TokenSampler(prompt, plain.ids, None) for prompt in (replace(plain, **setting), plain))
    ids = [1, 2, 2, 3]
    for logits in torch.randn(100, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(0)):
        processed = processor()(torch.tensor([ids]), logits[None])
        assert draw_tokens([Answer(ours, ids, 0)], logits[None]) == draw_tokens([Answer(theirs, ids, 0)], processed)
