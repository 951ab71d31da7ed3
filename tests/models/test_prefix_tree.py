"""Shared prefixes give the results of whole sequences, in training and in generation."""

from __future__ import annotations

import pytest
import torch
import transformers

from shoal import job as jobs
from shoal.core import loading
from shoal.core.checks import with_checked_model
from shoal.models import lean
from shoal.models.adapters import lora
from shoal.models.generation import decoding, prefix_tree
from shoal.models.generation.decoding import Decoder, Prompt
from shoal.models.losses import IGNORE
from shoal.runtime.step.compute import fetch
from task_jobs import CASES, MODELS

pytestmark = pytest.mark.system


def model_of(family="llama", **changes):
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **MODELS["llama"][2], use_cache=False, **changes)
    return transformers.AutoModelForCausalLM.from_config(config).eval()


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("family", ["llama", "gpt2"])
def test_random_trees_give_the_gradients_of_transformers(family, fused):
    plain = model_of(family)
    model = model_of(family)
    lean.apply(model, fused=fused)
    for _ in range(5):
        ids = torch.randint(2, (3, 6, 8))
        inputs = ids[..., :-1]
        is_target = (torch.arange(7) >= 1) & (torch.arange(7) < torch.randint(2, 8, (3, 6, 1)))
        targets = ids[..., 1:].masked_fill(~is_target, IGNORE)
        trees = prefix_tree.trees_of(inputs, targets)
        shared = prefix_tree.log_probabilities(model, inputs, targets, trees, 0.7)
        logits = plain(inputs.flatten(0, 1)).logits.unflatten(0, (3, 6)) / 0.7
        expected = logits.log_softmax(-1).gather(-1, ids[..., 1:, None])[..., 0] * is_target
        torch.testing.assert_close(shared, expected)
        weights = torch.randn(shared.shape)
        gradients = torch.autograd.grad(shared, [*model.parameters()], weights)
        wanted = torch.autograd.grad(expected, [*plain.parameters()], weights)
        torch.testing.assert_close(gradients, wanted, atol=1e-4, rtol=1e-4)


def test_a_tree_has_each_prefix_once():
    inputs = torch.tensor([[[1, 2, 4], [1, 5, 6], [1, 2, 3], [1, 2, 4]]])
    trees = prefix_tree.trees_of(inputs, inputs)
    assert trees.ids.tolist() == [[1, 2, 3, 4, 5, 6]]
    assert trees.positions.tolist() == [[0, 1, 2, 2, 1, 2]]


def test_workers_compute_the_prompt_of_a_preference_pair_once(tmp_path):
    job = with_checked_model(jobs.load(CASES["dpo"].write(tmp_path)))
    loaded = loading.load(job)
    factors = lora.factors(loaded.model)["B"]
    for factor in factors:
        torch.nn.init.normal_(factor, std=0.1)
    tokens = []
    loaded.model.get_input_embeddings().register_forward_pre_hook(lambda _, args: tokens.append(args[0].numel()))
    results = []
    for tight in (False, True):
        batch = fetch(loaded, job, torch.device("cpu"), range(6), train=True, tight=tight)
        loss = loaded.loss(loaded.model, batch)[0]
        results.append([loss, *torch.autograd.grad(loss, factors)])
    torch.testing.assert_close(*results, atol=1e-5, rtol=1e-4)
    assert tokens[-1] < 0.6 * tokens[0]


@pytest.mark.parametrize(
    ("family", "changes"), [("mistral", {"sliding_window": 16, "num_key_value_heads": 2}), ("falcon", {"alibi": True})]
)
def test_architectures_with_other_masks_share_nothing(tmp_path, family, changes):
    file = CASES["dpo"].write(tmp_path)
    model_of(family, **changes).save_pretrained(tmp_path / "model")
    job = with_checked_model(jobs.load(file))
    assert not job.model.share_prefixes
    assert job.model.kernels == "lean"


@torch.no_grad()
def test_a_group_computes_its_prompt_once_and_samples_from_the_whole_vocabulary():
    model = model_of()
    model.generation_config.top_k = 1
    count = 2000
    settings = {"ids": (7, 8, 9), "max_tokens": 3, "context": 8, "temperature": 0.7, "unfiltered": True}
    decoder = Decoder(model, {k: Prompt(seed=k, **settings) for k in range(count)}, torch.device("cpu"))
    shapes = []
    model.get_input_embeddings().register_forward_pre_hook(lambda _, args: shapes.append(tuple(args[0].shape)))
    first = decoder.next_tokens({k: [] for k in range(count)})
    written = {k: [first[k]] for k in range(0, 90, 3)}
    for _ in range(2):
        for k, token in decoder.next_tokens(written).items():
            written[k].append(token)
    assert shapes[:2] == [(1, 3), (len({first[k] for k in written}), 1)]
    for k, tokens in written.items():
        logits = model(torch.tensor([[7, 8, 9, *tokens]])).logits[0, 2:-1] / 0.7
        expected = torch.distributions.Categorical(logits=logits)
        log_probabilities = expected.log_prob(torch.tensor(tokens)).tolist()
        assert decoder.draws[k].log_probabilities == pytest.approx(log_probabilities, abs=1e-5)
        assert decoder.draws[k].entropies == pytest.approx(expected.entropy().tolist(), abs=1e-5)
    frequencies = torch.tensor([*first.values()]).bincount(minlength=logits.shape[1]) / count
    torch.testing.assert_close(frequencies, expected.probs[0], atol=0.025, rtol=0)


@torch.no_grad()
@pytest.mark.parametrize("family", ["llama", "gpt2"])
@pytest.mark.parametrize("endings", [[(9,), (10,), (11,)], [(), (9, 12, 13), (9,), (10, 10)]], ids=["equal", "padded"])
def test_prompts_compute_their_common_prefix_once(monkeypatch, family, endings):
    monkeypatch.setattr(decoding, "LEAST_SAVED_TOKENS", 6)
    model = model_of(family)
    settings = {"max_tokens": 4, "context": 16, "temperature": 1.0, "unfiltered": True}
    prompts = [Prompt(ids=(5, 6, 7, 8, *ending), seed=k, **settings) for k, ending in enumerate(endings * 2)]
    decoder = Decoder(model, dict(enumerate(prompts)), torch.device("cpu"), shares_prefixes=True)
    shapes = []
    model.get_input_embeddings().register_forward_pre_hook(lambda _, args: shapes.append(tuple(args[0].shape)))
    answers = {k: [] for k in range(len(prompts))}
    for length in range(4):
        for k, token in decoder.next_tokens({k: answers[k] for k in answers if k >= length}).items():
            answers[k].append(token)
    assert shapes[:2] == ([(1, 4), (3, 1)] if endings[0] else [(1, 3), (4, 4)])
    for k, tokens in answers.items():
        logits = model(torch.tensor([[*prompts[k].ids, *tokens]])).logits[0, -len(tokens) - 1 : -1]
        expected = torch.distributions.Categorical(logits=logits).log_prob(torch.tensor(tokens))
        assert decoder.draws[k].log_probabilities == pytest.approx(expected.tolist(), abs=1e-5)
