"""CG-FedLLM's rounds against projections on plain arrays, and its autoencoder against a random projection."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from mixing.harness import Array, Setting, Trained, lied_to, number, train
from mixing.test_federated import PERIOD, PROBLEM, SAMPLES, STEPS, N, close, reference
from shoal.core.world import Payload, Tag, dense
from shoal.errors import BadMessage
from shoal.mixing import Context
from shoal.mixing.cg_fedllm import CGFedLLM, Options, autoencoder

pytestmark = pytest.mark.system


def member(context: Context) -> CGFedLLM:
    return CGFedLLM(replace(context, samples=SAMPLES[number(context.world.me)]))


def trained(latent: int, **more: Any) -> Trained:
    options = Options(period=PERIOD, warmup=1, chunk=2, latent=latent, fit_steps=0)
    return train(PROBLEM, Setting(**{"mixing": member, "options": options, "topology": None, "steps": STEPS, **more}))


@pytest.mark.quick
def test_updates_are_projected_onto_the_components_of_the_first_round() -> None:
    early, sizes = list[Array](), list[int]()

    def release(i: int, update: Array) -> Array:
        scales = np.concatenate([np.full(len(x), np.sqrt(np.mean(x**2))) for x in np.split(update, [6, 10])])
        pieces = (update / scales).reshape(-1, 2)
        if len(early) < N:
            early.append(pieces)
            return update
        direction = np.linalg.svd(np.concatenate(early))[2][0]
        return np.outer(pieces @ direction, direction).reshape(-1) * scales

    def watch(tag: Tag, body: Payload) -> Payload:
        if tag.part[-1:] == ("update",):
            sizes.append(sum(tensor.nbytes for tensor in body.tensors))
        return body

    close(trained(1, mixing=lied_to(member, "p0001", watch)), reference(release=release), 5e-4)
    assert sizes == [14 * 8, 7 * 2 + 3 * 4, 7 * 2 + 3 * 4]


def test_without_compression_it_is_fedavg_up_to_float16() -> None:
    close(trained(2), reference(), 5e-4)


def test_a_resumed_run_warms_up_again() -> None:
    resumed = trained(1, first=3, steps=3, resume=trained(1, steps=3).saved)
    np.testing.assert_allclose(resumed.xs[-1], reference()[6], rtol=0, atol=1e-12)


@pytest.mark.parametrize("what", ["update", "encoder"])
def test_a_malformed_message_names_its_sender(what: str) -> None:
    def spoil(tag: Tag, body: Payload) -> Payload:
        return dense(torch.ones(3)) if tag.part[-1:] == (what,) and len(body.tensors) > 1 else body

    liar = "p0001" if what == "update" else "p0000"
    with pytest.raises(BadMessage, match=liar):
        trained(1, mixing=lied_to(member, liar, spoil))


def test_training_improves_on_the_components_and_those_on_a_random_projection() -> None:
    generator = torch.Generator().manual_seed(0)
    mixture = torch.randn(2, 16, generator=generator), torch.randn(2, 16, generator=generator)
    causes = torch.randn(2000, 2, generator=generator)
    early, later = (causes @ mixture[0] + (2 * causes).tanh() @ mixture[1]).split(1000)

    def error(**options: Any) -> float:
        encoder, decoder = autoencoder(early, Options(chunk=16, latent=2, **options), generator)
        return float((decoder(encoder(later)) - later).square().mean())

    assert error() < 0.9 * error(fit_steps=0) < 0.1 * error(encoder="random")
