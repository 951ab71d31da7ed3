"""``shoal watch``: a run while it goes on."""

from __future__ import annotations

import os
import sys
import webbrowser
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated

import typer

from shoal.cli.runs import RunOrRuns

EXAMPLES = """\
\b
Examples:
  shoal watch runs/job
  shoal watch runs/job/1 --text
  shoal watch runs/job --port 8080    from afar: ssh -L 8080:localhost:8080 HOST
"""


def add_to(app: typer.Typer) -> None:
    app.command(epilog=EXAMPLES, short_help="See a run while it goes on, in a browser or here.")(watch)


def watch(
    run: RunOrRuns,
    port: Annotated[
        int | None,
        typer.Option("--port", min=0, max=65535, help="Serve the page there (default: any free one).", metavar="N"),
    ] = None,
    text: Annotated[bool, typer.Option("--text", help="Show it in this terminal.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON lines: every report, then the summary.")] = False,
) -> None:
    """Show what shoal report shows, while the run goes on; Ctrl-C ends this, and not the run.

    The page opens in a browser of this machine, and nobody else reaches it. Where no browser can open, as over ssh, the
    run is shown in the terminal instead, unless --port is given. A run that has not begun is waited for.
    """
    from shoal.analysis.report.live import await_run, watch_page, watch_text
    from shoal.analysis.report.measured import run_folder

    here = text or as_json or (port is None and not has_screen(os.environ))
    try:
        follower = await_run(lambda: run_folder(run), tell=lambda waits: typer.echo(waits, err=True))
        if here:
            _give_way()
            watch_text(follower, as_json=as_json)
        else:
            watch_page(follower, port=port or 0, ready=lambda address: _open(address, port))
    except KeyboardInterrupt:
        typer.echo("", err=True)


def has_screen(environment: Mapping[str, str]) -> bool:
    """Whether a person can see a window that this process opens."""
    if "SSH_CONNECTION" in environment:
        return False
    return sys.platform in ("darwin", "win32") or any(environment.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))


def _open(address: str, port: int | None) -> None:
    typer.echo(f"{address}  (Ctrl-C ends this, and not the run)")
    if has_screen(os.environ):
        webbrowser.open(address)
    elif port:
        typer.echo(f"from another machine: ssh -L {port}:localhost:{port} THIS-ONE, and open the same address there")
    _give_way()


def _give_way() -> None:
    """From now on the run comes first."""
    with suppress(OSError, AttributeError):
        os.nice(19)
