"""Token-by-token text generation for any module that maps ids [B, T] to logits [B, T, V]."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Generator, Tensor, nn

from shoal.models.losses import logits_of


def sample(
    model: nn.Module,
    prompt: Sequence[int],
    *,
    tokens: int,
    context: int,
    temperature: float = 1.0,
    top_k: int | None = None,
    generator: Generator | None = None,
) -> list[int]:
    """Continue `prompt` by `tokens` ids drawn from the model's predictions.

    The module's train and eval modes and the default random generator are left as they were.

    Args:
        prompt: at least one id.
        context: the maximum number of recent ids passed to the model; usually the training sequence length.
        temperature: divides the logits; 0 is greedy decoding.
        top_k: draw among the k most likely ids only.
        generator: a CPU generator to draw from; None means one seeded with 0.

    Returns:
        `prompt` followed by the new ids.
    """
    if not prompt:
        raise ValueError("a prompt needs at least one token")
    if temperature < 0 or context < 1 or (top_k is not None and top_k < 1):
        raise ValueError(f"temperature {temperature}, context {context} or top_k {top_k} is out of range")
    generator = generator or torch.Generator().manual_seed(0)
    device = next((p.device for p in model.parameters()), torch.device("cpu"))
    ids = list(prompt)
    with evaluating(model), torch.random.fork_rng(devices=[]), torch.inference_mode():
        for _ in range(tokens):
            window = torch.tensor([ids[-context:]], device=device)  # [1, T]
            logits = logits_of(model(window))[0, -1].cpu().double()  # [V]
            ids.append(draw(logits, temperature, top_k, generator))
    return ids


@contextmanager
def evaluating(model: nn.Module) -> Iterator[None]:
    """Evaluation mode, after which each module returns to the mode that it had."""
    modes = [(module, module.training) for module in model.modules()]
    if any(training for _, training in modes):  # it may be entered for every token
        model.eval()
    try:
        yield
    finally:
        for module, training in modes:
            if module.training != training:
                module.training = training


def draw(logits: Tensor, temperature: float, top_k: int | None, generator: Generator) -> int:
    """One token from logits [V] on the CPU; arguments as for `sample`."""
    if temperature == 0:
        return int(logits.argmax())
    if top_k is not None and top_k < len(logits):
        kept, at = logits.topk(top_k)
        logits = torch.full_like(logits, -torch.inf).scatter(0, at, kept)
    weights = (logits / temperature).softmax(0)
    if weights[0].isnan():
        raise FloatingPointError("the model's logits are not finite")
    return int(inverse_transform(weights, torch.rand((), dtype=torch.float64, generator=generator)))


def inverse_transform(weights: Tensor, uniform: Tensor) -> Tensor:
    """An index [...] drawn in proportion to `weights` [..., V], with one random number of `uniform` [...] for each.

    `torch.multinomial` would draw V of them.
    """
    cumulative = weights.cumsum(-1, dtype=torch.float64)
    points = uniform.to(weights.device)[..., None] * cumulative[..., -1:]
    return torch.searchsorted(cumulative, points)[..., 0].clamp_(max=weights.shape[-1] - 1)
