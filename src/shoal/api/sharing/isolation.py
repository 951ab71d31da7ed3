"""Lets Shoal read a script's data without changing what the script will read."""

from __future__ import annotations

import random
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from operator import setitem
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

DEPTH = 5
"""`preserved` follows attributes so far: from a loader to a subset, its data set, and the transforms of that."""
MOST_ITEMS = 16
"""A longer list holds rows, whose attributes are not followed."""
MOST_INDICES = 1 << 24
UNFOLLOWED = (type, ModuleType, FunctionType, MethodType, Tensor, nn.Module, Iterator)


def next_shuffle_seed() -> int:
    """The seed that a shuffling `DataLoader` will draw if it is iterated now. It draws one for its workers first."""
    with torch.random.fork_rng(devices=[]):
        _, seed = (int(torch.empty((), dtype=torch.int64).random_()) for _ in range(2))
    return seed


@contextmanager
def preserved(root: object) -> Generator[None]:
    """A context that restores the attributes, generators and lists of indices that `root` holds.

    Samplers, data sets and collators count epochs, shuffle in place, and open files when they are first used. A deep
    copy would also copy the rows, and any model that a collator refers to.
    """
    with ExitStack() as restoring:
        seen: set[int] = set()
        level = [root]
        for _ in range(DEPTH + 1):
            fresh = {id(each): each for each in level if id(each) not in seen}
            seen.update(fresh)
            level = [part for each in fresh.values() for part in _preserve(each, restoring)]
        yield


def _preserve(item: Any, restoring: ExitStack) -> list[Any]:
    """Have `restoring` restore `item` itself, and return its parts."""
    if isinstance(item, torch.Generator | np.random.RandomState):
        generator: Any = item
        restoring.callback(generator.set_state, generator.get_state())
    elif isinstance(item, np.random.Generator):
        restoring.callback(setattr, item.bit_generator, "state", item.bit_generator.state)
    elif type(item) is random.Random:
        restoring.callback(item.setstate, item.getstate())
    elif _holds_indices(item):
        restoring.callback(setitem, item, slice(None), item.copy())
    elif isinstance(item, list | tuple):
        return [*item] if len(item) <= MOST_ITEMS else []
    elif not isinstance(item, UNFOLLOWED) and isinstance(attributes := getattr(item, "__dict__", None), dict):
        restoring.callback(_restore, attributes, attributes.copy())
        return [*attributes.values()]
    return []


def _holds_indices(item: Any) -> bool:
    if type(item) is np.ndarray:
        return item.ndim == 1 and item.dtype.kind == "i" and item.flags.writeable and len(item) <= MOST_INDICES
    return type(item) is list and len(item) <= MOST_INDICES and (len(item) > MOST_ITEMS or int in map(type, item))


def _restore(attributes: dict[str, Any], before: dict[str, Any]) -> None:
    for name in attributes.keys() - before.keys():
        del attributes[name]
    attributes.update(before)
