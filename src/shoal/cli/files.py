"""``shoal init``: write a job file and a cluster file."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.completion import complete_run
from shoal.errors import UserError
from shoal.utils.system import quoted
from shoal.utils.terminal import echo


@app.command(epilog="\b\nExamples:\n  shoal init\n  shoal init my-experiment")
def init(
    folder: Annotated[Path, typer.Argument(help="Folder to write to.", autocompletion=complete_run)] = Path("."),
    force: Annotated[bool, typer.Option("--force", help="Overwrite existing files.")] = False,
) -> None:
    """Write a commented job.toml to start from, and a cluster.toml for this machine."""
    from shoal import cluster, job
    from shoal.preparation.slots import cluster_for, on_this_machine

    here = cluster_for(on_this_machine())
    texts = {folder / "job.toml": job.template(), folder / "cluster.toml": cluster.template(here)}
    there = [str(path) for path in texts if path.exists()]
    if there and not force:
        problem = f"{' and '.join(there)} {'exist' if there[1:] else 'exists'} already"
        raise UserError(problem, hint="name another folder, or overwrite with --force")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for path, text in texts.items():
            path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise UserError(f"cannot write here: {error.strerror}", file=str(folder), hint="name another folder") from error
    for path in texts:
        echo(f"wrote {path}")
    echo(f"next: shoal train {quoted(str(folder / 'job.toml'))}")
