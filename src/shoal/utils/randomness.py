"""The random generators that users' code may draw from: those of torch, of `random` and of NumPy."""

from __future__ import annotations

import pickle
import random  # noqa: TID251 - users' code draws from it
from collections.abc import Generator
from contextlib import contextmanager

import numpy as np
import torch
from torch import nn

_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)


@contextmanager
def own_randomness(seed: int = 0) -> Generator[None]:
    """A context whose random numbers depend on `seed` alone, and which leaves the global generators unchanged."""
    states = random.getstate(), np.random.get_state()
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)  # `torch.manual_seed` would reseed accelerators, too
        random.seed(seed)
        np.random.seed(seed % 2**32)
        try:
            yield
        finally:
            random.setstate(states[0])
            np.random.set_state(states[1])


def other_generator_states(model: nn.Module) -> list[bytes]:
    """The states of the generators other than torch's default one: the global ones, and attributes of `model`."""
    held = [each for module in model.modules() for each in vars(module).values() if isinstance(each, _GENERATORS)]
    states: list[object] = [random.getstate(), np.random.get_state()]
    states += [each.get_state().tolist() if isinstance(each, torch.Generator) else each for each in held]
    return [pickle.dumps(state) for state in states if not isinstance(state, random.SystemRandom)]
