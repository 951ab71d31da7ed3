"""The two-tower classifier against transformers' CLIP, and the reinforced loss against its formula."""

from __future__ import annotations

import json
import math
import string
from itertools import product
from pathlib import Path

import pytest
import torch

from shoal.errors import UserError
from shoal.models import clip
from shoal.models.clip.objective import advantages, reinforced
from shoal.models.clip.towers import MINIATURE

LABELS = ["across", "upright", "other"]


def settings(**changes: object) -> clip.Reinforcement:
    given = {"latest": {}, "supervised": {}, "actions": 3, "exploration": 0.1, "ratio_clip": 0.2, "kl_weight": 0.5}
    return clip.Reinforcement(**{**given, **changes})  # type: ignore[arg-type]


def save_clip(folder: Path) -> None:
    """A miniature, saved like a published model."""
    transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
    tokens = [a + b for b in ("", "</w>") for a in string.ascii_lowercase] + ["<|startoftext|>", "<|endoftext|>"]
    sizes = {"num_hidden_layers": 1, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    text = {**sizes, "vocab_size": 54, "bos_token_id": 52, "eos_token_id": 53, "pad_token_id": 53}
    config = transformers.CLIPConfig(text_config=text, vision_config={**sizes, "image_size": 32, "patch_size": 16})
    torch.manual_seed(0)
    transformers.CLIPModel(config).save_pretrained(folder)
    (folder / "vocab.json").write_text(json.dumps({token: k for k, token in enumerate(tokens)}))
    (folder / "merges.txt").write_text("#version: 0.2\n")
    (folder / "preprocessor_config.json").write_text((MINIATURE / "preprocessor_config.json").read_text())


def test_the_reinforced_loss_follows_its_formula() -> None:
    generator = torch.Generator().manual_seed(0)
    current, latest, supervised = torch.randn(3, 8, 2, generator=generator, dtype=torch.float64).softmax(2)
    actions, labels = torch.tensor(list(product(range(2), repeat=3))), torch.zeros(8, dtype=torch.int64)
    expected = 0.0
    for p, old, first, chosen in zip(*(x.tolist() for x in (current, latest, supervised, actions)), strict=True):
        mean = chosen.count(0) / 3
        deviation = math.sqrt(sum(((action == 0) - mean) ** 2 for action in chosen) / 2)
        for action in chosen if deviation else ():
            advantage, ratio = ((action == 0) - mean) / deviation, p[action] / old[action]
            expected -= min(ratio * advantage, min(max(ratio, 0.8), 1.2) * advantage) / 3
        expected += 0.5 * sum(p[c] * math.log(2 * p[c] / (old[c] + first[c])) for c in range(2))
    found = reinforced(current.log(), latest.log(), supervised.log(), actions, labels, settings())
    assert float(found) == pytest.approx(expected, abs=1e-12)
    assert advantages((actions == 0).double()).sum(1).abs().max() < 1e-12


@pytest.mark.system
@pytest.mark.parametrize("exploration", [0.0, 1.0])
def test_only_exploration_gives_a_gradient_and_never_to_the_text_tower(exploration: float) -> None:
    torch.manual_seed(0)
    model = clip.classifier(LABELS, layers=1, width=16).double()
    model.anchors, model.reinforcement = model.embed_classes().detach(), settings(exploration=exploration)
    clip.loss(model, (torch.randn(9, 3, 32, 32).double(), torch.arange(9) % 3))[0].backward()
    gradients = {name: p.grad for name, p in model.named_parameters() if p.grad is not None}
    assert gradients and all("lora_" in name and not clip.is_text(name) for name in gradients)
    assert (max(gradient.abs().max() for gradient in gradients.values()) > 1e-9) == bool(exploration)


@pytest.mark.system
def test_a_saved_model_gives_the_logits_of_transformers(tmp_path: Path) -> None:
    from transformers import AutoTokenizer, CLIPModel

    save_clip(tmp_path)
    pixels = torch.randn(2, 3, 32, 32)
    prompts = AutoTokenizer.from_pretrained(tmp_path)([f"a photo of a {name}" for name in LABELS], padding=True)
    inputs = {key: torch.tensor(value) for key, value in prompts.items()}
    expected = CLIPModel.from_pretrained(tmp_path)(**inputs, pixel_values=pixels).logits_per_image
    torch.testing.assert_close(clip.classifier(LABELS, tmp_path)(pixels), expected)
    assert len({*expected[0].tolist()}) == 3
    (tmp_path / "vocab.json").unlink()
    with pytest.raises(UserError, match=r"model.pretrained.*no vocabulary"):
        clip.classifier(LABELS, tmp_path)
