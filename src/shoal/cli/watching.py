"""``shoal watch``: follow an active run."""

from __future__ import annotations

import os
import sys
import webbrowser
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.options import RunOrRuns
from shoal.utils.terminal import echo

EXAMPLES = """\
\b
Examples:
  shoal watch runs/job
  shoal watch runs/job/1 --text
  shoal watch runs/job --port 8080    remotely: ssh -L 8080:localhost:8080 HOST
"""


@app.command(epilog=EXAMPLES, short_help="Follow an active run in a browser or the terminal.")
def watch(
    run: RunOrRuns,
    port: Annotated[
        int | None,
        typer.Option("--port", min=0, max=65535, help="Port of the page (default: any free one).", metavar="N"),
    ] = None,
    text: Annotated[bool, typer.Option("--text", help="Show the run in this terminal.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON lines: every report, then the summary.")] = False,
) -> None:
    """Show a live version of `shoal report`. Ctrl-C stops watching; the run continues.

    The page is served to this machine only and opens in its browser. Without a display, as over ssh, the run is shown
    in the terminal unless --port is given. If the run has not started, the command waits for it.
    """
    from shoal.analysis.report.live.terminal import watch_text
    from shoal.analysis.report.live.watching import await_run, has_training_command, watch_page
    from shoal.analysis.report.measured import run_folder

    here = text or as_json or (port is None and not has_screen(os.environ))
    try:
        follower = await_run(
            lambda: run_folder(run),
            tell=lambda waits: echo(waits, err=True),
            is_coming=lambda: has_training_command(run),
        )
        if here:
            _lower_priority()
            watch_text(follower, as_json=as_json)
        else:
            watch_page(follower, port=port or 0, ready=lambda address: _open(address, port))
    except KeyboardInterrupt:
        echo("", err=True)


def has_screen(environment: Mapping[str, str]) -> bool:
    """Whether this process can open a window that the user sees."""
    if "SSH_CONNECTION" in environment:
        return False
    return sys.platform in ("darwin", "win32") or any(environment.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))


def _open(address: str, port: int | None) -> None:
    echo(f"{address}  (Ctrl-C stops watching; the run continues)")
    if has_screen(os.environ):
        webbrowser.open(address)
    elif port:
        echo(f"from another machine: ssh -L {port}:localhost:{port} THIS-HOST, and open the same address there")
    _lower_priority()


def _lower_priority() -> None:
    """Lower this process's CPU priority, so that it does not slow the run."""
    with suppress(OSError, AttributeError):
        os.nice(19)
