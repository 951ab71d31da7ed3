"""The ``shoal`` command: its commands, and how they end.

An error that a person or a peer caused is one line on standard error and its own exit status; a traceback means a
defect of Shoal (or of a model's own code), unless ``--debug`` asks for one.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import sys
import time
import traceback
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any

import typer

from shoal.cli import (
    doctor,
    explain,
    files,
    joining,
    labs,
    learning,
    listing,
    models,
    planning,
    predicting,
    probing,
    runs,
    speeds,
    topologies,
    training,
    watching,
)
from shoal.cli.commands import Shoal
from shoal.errors import Notice, PeerLost, ShoalError, UserError
from shoal.runtime.launch.heap import reserve_less
from shoal.runtime.launch.ranks import place
from shoal.utils.imports import own_lines

app = typer.Typer(
    name="shoal",
    help="Train one model on machines that are far apart, unequal and unreliable.",
    cls=Shoal,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)
training.add_to(app)
joining.add_to(app)
planning.add_to(app)
predicting.add_to(app)
models.add_to(app)
speeds.add_to(app)
learning.add_to(app)
watching.add_to(app)
runs.add_to(app)
explain.add_to(app)
topologies.add_to(app)
listing.add_to(app)
files.add_to(app)
labs.add_to(app)
probing.add_to(app)
doctor.add_to(app)


@app.callback()
def _common(
    debug: Annotated[bool, typer.Option("--debug", help="Show the traceback of any error.")] = False,
    version: Annotated[
        bool, typer.Option("--version", is_eager=True, callback=listing.show_version, help="Show Shoal's version.")
    ] = False,
) -> None:
    """Options before the command."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit; the entry point of ``shoal``.

    Args:
        arguments: without the program's name; None takes them from the process.

    Raises:
        SystemExit: always, with the exit status.
    """
    reserve_less()
    warnings.formatwarning = _warning
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):  # of a stream that another program has set up
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(errors="replace")  # a terminal without such a character shows a question mark
    atexit.register(gc.freeze)  # or Python spends a second on searching all of torch for garbage before it ends
    arguments = list(sys.argv[1:] if arguments is None else arguments)
    try:
        if not _repeats(os.environ):
            app(args=arguments, prog_name="shoal")
        warnings.simplefilter("ignore", Notice)
        sys.exit(_run_quietly(arguments))
    except ShoalError as error:
        if isinstance(error, PeerLost) and _repeats(os.environ):
            time.sleep(LAST_WORD_SECONDS)  # of the one that says it
        elif _debug(arguments):
            traceback.print_exception(error)
        else:
            print(*own_lines(error), f"shoal: {' '.join(str(error).split())}", sep="\n", file=sys.stderr)  # noqa: T201
        sys.exit(error.exit_status)


SPOKEN_SECONDS = 30.0
"""How long the one that speaks may take to start: when the first process ends, torchrun ends all."""
LAST_WORD_SECONDS = 0.5


def _repeats(environment: Mapping[str, str]) -> bool:
    """Whether this process was started with others by one line, and another one says at their terminal what is wrong
    with it."""
    with suppress(UserError):
        here = place(environment)
        return here is not None and not here.speaks
    return False


def _run_quietly(arguments: Sequence[str]) -> int:
    """The exit status, without a word about options that do not exist."""
    try:
        return app(args=arguments, prog_name="shoal", standalone_mode=False) or 0
    except Exception as error:
        if not isinstance(status := getattr(error, "exit_code", None), int):
            raise
        if "TORCHELASTIC_RUN_ID" in os.environ:
            time.sleep(SPOKEN_SECONDS)
        return status  # of one of typer's own errors


def _warning(message: Warning | str, kind: type[Warning], *where: Any, as_usual: Any = warnings.formatwarning) -> str:
    """What a person should know is one line, as an error is."""
    return f"shoal: {message}\n" if issubclass(kind, Notice) else as_usual(message, kind, *where)


def _debug(arguments: Sequence[str]) -> bool:
    """Whether ``--debug`` stands before the command, where it belongs."""
    for argument in arguments:
        if not argument.startswith("-"):
            return False
        if argument == "--debug":
            return True
    return False
