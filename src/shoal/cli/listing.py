"""``shoal list`` and ``shoal version``."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.completion import complete_kind
from shoal.cli.descriptions import recipe_text
from shoal.errors import UserError
from shoal.utils.terminal import echo

RECIPES = "recipes"


@app.command(
    "list",
    short_help="List the strategies and recipes that a job can use.",
    epilog="\b\nExamples:\n  shoal list\n  shoal list topology\n  shoal list recipes",
)
def list_strategies(
    kind: Annotated[
        str | None,
        typer.Argument(metavar="[KIND]", help="List only this kind, such as mixing.", autocompletion=complete_kind),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per strategy.")] = False,
) -> None:
    """List the strategies that a job can name, one line each. `shoal list recipes` lists the published systems."""
    from shoal.utils.registry import KINDS, entries

    if kind == RECIPES:
        _list_recipes(as_json=as_json)
        return
    if kind is not None and kind not in KINDS:
        hint = f"write one of {', '.join(sorted([*KINDS, RECIPES]))}"
        raise UserError("no such kind of strategy", value=kind, hint=hint)
    kinds = [kind] if kind else list(KINDS)
    for name in kinds:
        strategies = entries(name)
        if as_json:
            for entry in strategies:
                echo(json.dumps({"seam": entry.kind, "name": entry.name, "summary": entry.summary}))
            continue
        echo(f"{name}: {KINDS[name]}")
        width = max((len(entry.name) for entry in strategies), default=0)
        for entry in strategies:
            echo(f"  {entry.name:<{width}}  {entry.summary}")


def _list_recipes(*, as_json: bool) -> None:
    from shoal.job import recipes

    for name in recipes.names():
        echo(recipe_text(name, as_json=as_json))


def show_version(requested: bool) -> None:
    """Callback of ``--version``."""
    if requested:
        version()
        raise typer.Exit


@app.command(hidden=True, epilog="\b\nExample:\n  shoal --version")
def version() -> None:
    """Print Shoal's version, commit and protocol."""
    from shoal import PROTOCOL
    from shoal.utils.installation import full_version

    echo(f"shoal {full_version()} (protocol {PROTOCOL})")
