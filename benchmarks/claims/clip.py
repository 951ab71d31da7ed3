"""A miniature CLIP that is pretrained on a few Fashion-MNIST images of all classes, and fine-tuned on half of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
import torch.nn.functional as F
from safetensors.torch import save_file
from torch import Tensor
from workloads import Table, Tables, fashion

from shoal.models import clip as towers

NAMES = ("t-shirt", "trouser", "pullover", "dress", "coat", "sandal", "shirt", "sneaker", "bag", "ankle boot")
BASE = 5
"""The first classes are fine-tuned on. The others are novel."""
PRETRAINING_IMAGES = 500
PRETRAINING_STEPS = 150


class Pictures(Table):
    def batch(self, samples: Sequence[int]) -> tuple[Tensor, Tensor]:
        pixels, labels = super().batch(samples)
        return F.pad(pixels.view(-1, 1, 28, 28), [2] * 4, value=-1.0).expand(-1, 3, -1, -1), labels


def _pictures(table: Table, chosen: Tensor) -> Pictures:
    return Pictures(table.inputs[chosen], table.targets[chosen])


def base_classes() -> Tables:
    whole = fashion()
    train = _pictures(whole.train, (whole.train.targets < BASE).nonzero()[PRETRAINING_IMAGES:, 0])
    return Tables("fashion-mnist, base classes", train, _pictures(whole.held_out, whole.held_out.targets < BASE))


def _classifier(names: Sequence[str], weights: Mapping[str, Tensor]) -> towers.TwoTowers:
    model = towers.classifier(names)
    model.load_state_dict({name: value for name, value in weights.items() if name != "prompts"}, strict=False)
    return model


def pretrain(file: Path) -> None:
    """Write the weights of a classifier of the base classes."""
    pictures = _pictures(fashion().train, torch.arange(PRETRAINING_IMAGES))
    torch.manual_seed(0)
    model = towers.classifier(NAMES)
    weights = [p.requires_grad_() for name, p in model.named_parameters() if "lora" not in name]
    optimizer = torch.optim.AdamW(weights, lr=1e-3)
    for _ in range(PRETRAINING_STEPS):
        pixels, labels = pictures.batch(torch.randint(PRETRAINING_IMAGES, (64,)).tolist())
        optimizer.zero_grad()
        F.cross_entropy(model(pixels), labels).backward()
        optimizer.step()
    save_file(_classifier(NAMES[:BASE], model.state_dict()).state_dict(), file)
    print(f"  pretrained: {accuracy(model.state_dict()):.1%}")


@torch.no_grad()
def accuracy(weights: Mapping[str, Tensor]) -> float:
    """The mean of the held-out accuracies among the base classes and among the novel ones."""
    held_out = fashion().held_out
    shares = []
    for first in (0, BASE):
        pictures = _pictures(held_out, held_out.targets // BASE == first // BASE)
        pixels, labels = pictures.batch(range(len(pictures)))
        predicted = _classifier(NAMES[first : first + BASE], weights).eval()(pixels).argmax(1)
        shares.append(float((predicted + first == labels).float().mean()))
    return sum(shares) / 2
