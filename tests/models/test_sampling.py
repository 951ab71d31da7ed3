"""Sampling keeps the tokens that transformers keeps, and never sorts the vocabulary."""

import math

import pytest
import torch
import transformers

from shoal.devices.torch_private import DispatchMode
from shoal.models.generation import sampling
from shoal.models.generation.sampling import Answer, Prompt, TokenSampler, draw_tokens
from shoal.models.generation.truncation import SHORTLIST, Truncation, survivors

VOCABULARY = 5003
NOISE = torch.randn(VOCABULARY, generator=torch.Generator().manual_seed(0))
LOGITS = torch.stack(
    [
        6 * NOISE,
        (4 * NOISE).bfloat16().float(),
        NOISE.round(),
        NOISE,
        1e-3 * NOISE,
        torch.zeros(VOCABULARY),
        NOISE.masked_fill(NOISE < 3, -math.inf),
        NOISE.masked_fill(NOISE < -0.5, -math.inf),
    ]
)
"""From peaked to flat, with equal and with forbidden tokens."""
SETTINGS = [
    {"top_p": 0.9},
    {"top_p": 0.3},
    {"top_p": 0.0},
    {"top_k": 20},
    {"top_k": 3000, "top_p": 0.95},
    {"top_k": 20, "top_p": 0.83},
    {"top_k": 2 * VOCABULARY, "top_p": 0.5},
    {"top_p": 0.99, "min_p": 0.05},
]
WARPERS = {
    "top_k": transformers.TopKLogitsWarper,
    "top_p": transformers.TopPLogitsWarper,
    "min_p": transformers.MinPLogitsWarper,
}


def answers(settings, row):
    prompts = [Prompt(ids=(1, 2), max_tokens=9, context=64, seed=seed, **each) for seed, each in enumerate(settings)]
    return [Answer(TokenSampler(prompt, (1,), None), prompt.ids, row) for prompt in prompts]


class Operators(DispatchMode):
    """Records the name of each operator, and the size of its first operand or, for topk, of its result."""

    def __init__(self):
        super().__init__()
        self.calls = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        size = args[0].numel() if isinstance(args[0], torch.Tensor) else 0
        name = func.overloadpacket.__name__
        self.calls.append((name, args[1] if name == "topk" else size))
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("settings", SETTINGS, ids=str)
def test_the_same_tokens_survive_as_in_transformers(settings):
    scores = LOGITS.double() / 0.7
    for name, value in settings.items():
        scores = WARPERS[name](value)(None, scores)
    found = survivors(LOGITS, [Truncation(temperature=0.7, **settings)] * len(LOGITS))
    for (tokens, weights), logits, theirs in zip(found, LOGITS, scores, strict=True):
        assert (tokens.diff() > 0).all()
        assert torch.equal(logits[tokens].sort().values, logits[theirs.isfinite()].sort().values)  # ties are arbitrary
        torch.testing.assert_close(weights / weights.sum(), (logits[tokens].double() / 0.7).softmax(0))


def test_nothing_sorts_the_vocabulary_or_draws_a_number_for_each_token():
    settings = [{"temperature": 0.7, **each} for each in (*SETTINGS, {}, {"min_p": 0.1})]
    with Operators() as operators:
        for row in range(len(LOGITS)):
            draw_tokens(answers(settings, row), LOGITS)
    costly = [size for name, size in operators.calls if name in ("sort", "argsort", "topk", "multinomial")]
    assert 0 < max(costly) <= SHORTLIST
    assert sum(name == "rand" for name, _ in operators.calls) == len(settings) * len(LOGITS)


@pytest.mark.parametrize("settings", [{}, {"top_k": 4}, {"unfiltered": True}], ids=str)
def test_tokens_are_drawn_with_their_probabilities(settings):
    probabilities = torch.tensor([0.0, 0.5, 0.1, 0.0, 0.4, 0.0])
    (answer,) = answers([{"temperature": 0.5, **settings}], 0)
    tokens = draw_tokens([answer] * 400, probabilities.log()[None] / 2)
    assert {*tokens} == {1, 2, 4}
    torch.testing.assert_close(torch.tensor(tokens).bincount(minlength=6) / 400, probabilities, atol=0.07, rtol=0)


@pytest.mark.parametrize("settings", [{}, {"top_p": 0.9}, {"top_k": 5}], ids=str)
def test_extreme_values_are_greedy_or_an_error(settings):
    assert draw_tokens(answers([{"temperature": 1e-300, **settings}], 3), LOGITS) == [NOISE.argmax()]
    with pytest.raises(FloatingPointError):
        draw_tokens(answers([{"temperature": 1.0, **settings}], 0), NOISE.where(NOISE < 3, math.nan)[None])


class OnGpu(torch.Tensor):
    is_cpu = False


def test_a_gpu_draws_the_same_tokens_with_operators_that_do_not_grow_with_the_batch(monkeypatch):
    kinds = [{}, {"temperature": 1.0, "min_p": 0.01}, {"temperature": 1.0, "top_p": 0.9}, {"unfiltered": True}]
    kinds += [{"temperature": 2.0, "unfiltered": True}, {"temperature": 0.5, "top_k": 9, "repetition_penalty": 2.0}]
    kinds += [{"frequency_penalty": 1.0, "logit_bias": ((2, 50.0),)}]

    def on_logits(settings):
        with Operators() as operators:
            tokens = draw_tokens(answers(settings, 0), LOGITS.as_subclass(OnGpu))
        assert tokens == draw_tokens(answers(settings, 0), LOGITS)
        return sum(size >= VOCABULARY for _, size in operators.calls)

    few = on_logits(kinds)
    monkeypatch.setattr(sampling, "MOST_LOGITS", 8 * VOCABULARY)
    assert on_logits(4 * kinds) < 1.5 * few
    assert on_logits(8 * kinds) > 1.5 * few
