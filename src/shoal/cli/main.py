"""The commands of ``shoal``, and their error handling.

An error caused by a user or a peer is one line on standard error, with its own exit status. Without ``--debug``, a
traceback means a bug in Shoal or in the model's code.
"""

from __future__ import annotations

import io
import os
import signal
import sys
import time
import traceback
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Any

import typer

from shoal.cli import (  # noqa: F401 - each adds its commands to `app`
    caching,
    chat,
    data,
    doctor,
    evaluating,
    explain,
    files,
    finetuning,
    joining,
    labs,
    learning,
    lending,
    listing,
    membership,
    models,
    organising,
    planning,
    predicting,
    pretraining,
    probing,
    runs,
    serving,
    speeds,
    topologies,
    training,
    watching,
    worth,
)
from shoal.cli.commands import app
from shoal.devices.heap import reserve_less
from shoal.errors import Notice, PeerLost, ShoalError, UserError, explaining_a_full_disk
from shoal.processes.external.ranks import place
from shoal.utils.imports import own_lines
from shoal.utils.signals import exit_on_second_interrupt
from shoal.utils.terminal import echo
from shoal.utils.text import harmless


@app.callback()
def _common(
    context: typer.Context,
    debug: Annotated[bool, typer.Option("--debug", help="Show the traceback of any error.")] = False,
    version: Annotated[
        bool, typer.Option("--version", is_eager=True, callback=listing.show_version, help="Show Shoal's version.")
    ] = False,
) -> None:
    """Options before the command."""
    if context.invoked_subcommand in ("finetune", "pretrain", "host", "join", "relay"):
        context.with_resource(exit_on_second_interrupt())


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit.

    Args:
        arguments: without the program's name; None takes them from the process.

    Raises:
        SystemExit: always, with the exit status.
    """
    reserve_less()
    warnings.formatwarning = partial(_warning, set())
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):  # another program may have set up the stream
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(errors="replace")  # print "?" for characters that the terminal lacks
    arguments = list(sys.argv[1:] if arguments is None else arguments)
    try:
        with explaining_a_full_disk():
            if not _another_rank_reports(os.environ):
                app(args=arguments, prog_name="shoal")
            warnings.simplefilter("ignore", Notice)
            sys.exit(_run_quietly(arguments))
    except KeyboardInterrupt:  # typer handles it only once it has built the commands
        sys.exit(128 + signal.SIGINT)
    except ShoalError as error:
        if isinstance(error, PeerLost) and _another_rank_reports(os.environ):
            time.sleep(REPORTER_PRINT_SECONDS)  # let the reporting rank print first
        elif _debug(arguments):
            echo("".join(traceback.format_exception(error)), err=True, nl=False)
        else:
            echo("\n".join([*own_lines(error), f"shoal: {error.report()}"]), err=True)
        sys.exit(error.exit_status)


REPORTER_START_SECONDS = 30.0
"""Time that the reporting rank gets to start and print: torchrun kills all ranks as soon as one exits."""
REPORTER_PRINT_SECONDS = 0.5


def _another_rank_reports(environment: Mapping[str, str]) -> bool:
    """Whether another rank shares this process's terminal and reports command-line errors for both."""
    with suppress(UserError):
        here = place(environment)
        return here is not None and not here.speaks
    return False


def _run_quietly(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status, without printing usage errors."""
    try:
        return app(args=arguments, prog_name="shoal", standalone_mode=False) or 0
    except Exception as error:
        if not isinstance(status := getattr(error, "exit_code", None), int):
            raise
        if "TORCHELASTIC_RUN_ID" in os.environ:
            time.sleep(REPORTER_START_SECONDS)
        return status  # one of typer's usage errors


def _warning(
    shown: set[str], message: Warning | str, kind: type[Warning], *where: Any, as_usual: Any = warnings.formatwarning
) -> str:
    """Format a `Notice` as one line, like an error, and only once: a command may load its data several times."""
    if not issubclass(kind, Notice):
        return harmless(as_usual(message, kind, *where))
    if (line := f"shoal: {message}\n") in shown:
        return ""
    shown.add(line)
    return harmless(line)


def _debug(arguments: Sequence[str]) -> bool:
    """Whether ``--debug`` was given before the command."""
    for argument in arguments:
        if not argument.startswith("-"):
            return False
        if argument == "--debug":
            return True
    return False
