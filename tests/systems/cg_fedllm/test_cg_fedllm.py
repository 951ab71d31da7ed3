"""CG-FedLLM's rounds against projections on plain arrays, and its autoencoder against a random projection."""

from __future__ import annotations

import math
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
from shoal.systems.cg_fedllm.autoencoder import Pieces, autoencoder
from shoal.systems.cg_fedllm.cg_fedllm import CGFedLLM, Options

pytestmark = pytest.mark.system


def member(context: Context) -> CGFedLLM:
    return CGFedLLM(replace(context, samples=SAMPLES[number(context.world.me)]))


def trained(latent: int, **more: Any) -> Trained:
    options = Options(period=PERIOD, warmup=1, chunk=2, latent=latent, fit_steps=0)
    return train(PROBLEM, Setting(**{"mixing": member, "options": options, "topology": None, "steps": STEPS, **more}))


@pytest.mark.quick
def test_updates_are_projected_onto_the_components_of_the_first_round() -> None:
    early, sizes = list[list[Array]](), list[int]()

    def release(i: int, update: Array) -> Array:
        scales = np.concatenate([np.full(len(x), np.sqrt(np.mean(x**2))) for x in np.split(update, [6, 10])])
        a, b, c = np.split(update / scales, [6, 10])
        matrices = np.hstack([c.reshape(2, 2), a.reshape(3, 2).T, np.zeros((2, 1))])  # in the order of gradients
        stacks = [matrices.reshape(-1, 2), b.reshape(-1, 2)]
        if len(early) < N:
            early.append(stacks)
            return update
        directions = [np.linalg.svd(np.concatenate(pieces))[2][0] for pieces in zip(*early, strict=True)]
        matrices, b = (np.outer(pieces @ each, each) for pieces, each in zip(stacks, directions, strict=True))
        matrices = matrices.reshape(2, 6)
        return np.concatenate([matrices[:, 2:5].T, b, matrices[:, :2]], axis=None) * scales

    def watch(tag: Tag, body: Payload) -> Payload:
        if tag.part[-1:] == ("update",):
            sizes.append(sum(tensor.nbytes for tensor in body.tensors))
        return body

    close(trained(1, mixing=lied_to(member, "p0001", watch)), reference(release=release), 5e-4)
    assert sizes == [14 * 8, 8 * 2 + 3 * 4, 8 * 2 + 3 * 4]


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


@pytest.mark.parametrize("chunk", [1, 5, 64])
def test_pieces_join_to_the_update(chunk: int) -> None:
    shapes = [(4, 9), (7,), (11, 4), (), (3, 2, 2), (0, 5), (4, 4)]
    update = torch.randn(sum(map(math.prod, shapes)), generator=torch.Generator().manual_seed(0))
    update[36:43] = 0.0
    pieces = Pieces(shapes, chunk)
    stacks, scales = pieces.split(update)
    assert [stack.shape for stack in stacks] == [(*shape, chunk) for shape in pieces.shapes]
    torch.testing.assert_close(pieces.join(stacks, scales), update)


def test_training_finds_the_subspace_of_each_position() -> None:
    generator = torch.Generator().manual_seed(0)
    bases = torch.randn(8, 4, 32, generator=generator)
    early, later = (torch.randn(8, 400, 4, generator=generator) @ bases).split(200, 1)

    def error(steps: int) -> float:
        encoder, decoder = autoencoder(early, 4, steps, generator)
        return float((decoder(encoder(later)) - later).square().mean() / later.square().mean())

    assert error(0) > 0.5
    assert error(Options().fit_steps) < 0.1


def test_a_random_encoder_differs_from_the_learned_one() -> None:
    options = Options(period=PERIOD, warmup=1, chunk=2, latent=1, encoder="random")
    assert not np.allclose(trained(1, options=options).xs[-1], trained(1).xs[-1], atol=1e-3)
