"""Prints text, which may quote users' names and data, so that it cannot control a terminal.

All that commands print passes `harmless`, through `echo` or through `shoal.utils.console.Console`. JSON in ASCII has
nothing to escape, and so stays exact.
"""

from __future__ import annotations

import sys

import typer

from shoal.utils.text import harmless


def echo(text: str = "", *, err: bool = False, nl: bool = True, dim: bool = False) -> None:
    """As ``typer.echo``. `dim` applies only on a terminal."""
    text = harmless(text)
    typer.echo(typer.style(text, dim=True) if dim else text, err=err, nl=nl)


def echo_answer(text: str) -> None:
    """A part of a model's answer. A pipe or a file gets it exactly."""
    sys.stdout.write(harmless(text) if sys.stdout.isatty() else text)
    sys.stdout.flush()
