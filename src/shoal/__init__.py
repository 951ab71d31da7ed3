"""Shoal trains one PyTorch model on distant, heterogeneous and unreliable machines. This module holds only the public
names, and importing it does not import torch."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from shoal.api import Run as Run
    from shoal.api import evaluate as evaluate
    from shoal.api import finetune as finetune
    from shoal.api import join as join
    from shoal.api import open as open
    from shoal.api import pretrain as pretrain
    from shoal.api import start as start
    from shoal.api.sharing.share import share as share
    from shoal.wrapper import DecentralizedDataParallel as DecentralizedDataParallel

__version__ = "0.7.0"

PROTOCOL = 7
"""Peers with the same protocol can train together, whatever their `__version__`. Increase it when a message, job or
plan that peers exchange changes its format or meaning. docs/formats.md lists the releases' protocols, and
tests/released/wire pins the messages."""

_LAZY = {"DecentralizedDataParallel": "shoal.wrapper", "share": "shoal.api.sharing.share"} | dict.fromkeys(
    ("Run", "evaluate", "finetune", "join", "open", "pretrain", "start"), "shoal.api"
)


def __getattr__(name: str) -> Any:
    if name not in _LAZY:
        raise AttributeError(f"module 'shoal' has no attribute {name!r}")
    return getattr(import_module(_LAZY[name]), name)


def __dir__() -> list[str]:
    """With the lazy names, so that a notebook completes them."""
    return sorted({*globals(), *_LAZY})
