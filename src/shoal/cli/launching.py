"""Launches a run in a command's own process, and prints its events."""

from __future__ import annotations

from typing import NoReturn

import typer

from shoal.launcher.launch import launch
from shoal.launcher.spec import LaunchSpec
from shoal.launcher.terminal import Terminal


def launch_and_exit(spec: LaunchSpec, *, as_json: bool) -> NoReturn:
    with Terminal(as_json=as_json) as terminal:
        status = launch(spec, terminal)
    raise typer.Exit(status)
