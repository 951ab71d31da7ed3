"""Shoal's lines among a script's own output."""

from __future__ import annotations

import sys
from contextlib import nullcontext

from shoal.utils.terminal import echo


def say(text: str) -> None:
    """Print a line to standard error, above the script's progress bar if it has one."""
    bars = getattr(sys.modules.get("tqdm"), "tqdm", None)
    with nullcontext() if bars is None else bars.external_write_mode(file=sys.stderr):
        echo(f"shoal: {text}", err=True)
