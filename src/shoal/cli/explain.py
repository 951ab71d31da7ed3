"""``shoal explain``: why a run took as long as it did, and what would help."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from shoal.cli.completion import complete_run
from shoal.cli.options import AsJson
from shoal.errors import UserError

EXAMPLES = """\
\b
Examples:
  shoal explain runs/job/1
  shoal explain runs/job/1 --what-if "link north-south 2x"
  shoal explain runs/job/1 --what-if "device 3 at 0.5x" --what-if "codec int8"
  shoal explain runs/job/1 --what-if "schedule gpipe" --what-if "mixing.bucket=1 MiB"
  shoal explain traces/                 what torch.profiler has written of another loop
"""


def add_to(app: typer.Typer) -> None:
    app.command(epilog=EXAMPLES, short_help="Why a run was slow, and what would help.")(explain)


def explain(
    run: Annotated[
        Path,
        typer.Argument(help="The folder of a run, or of all runs of a job: the newest.", autocompletion=complete_run),
    ],
    what_if: Annotated[
        list[str] | None,
        typer.Option("--what-if", metavar="CHANGE", help="Say only what a step would take with this; repeatable."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Say what a run waited for, and which changes would have helped most, with the lines to write.

    Works on runs of every world, simulated or real. Each change is tried by running it again in virtual time with the
    durations that were recorded.

    Also reads what torch.profiler has exported of any other training loop, a file or a folder with one for each rank,
    and says what its steps consist of.
    """
    from shoal.analysis.profiled import find
    from shoal.cli.waiting import waiting

    if not (run / "job.toml").is_file() and (traces := find(run)):
        _profiled(traces, what_if, as_json=as_json)
        return
    from shoal.analysis.explain import explain as why
    from shoal.analysis.report.explaining import explanation_lines
    from shoal.analysis.report.measured import run_folder
    from shoal.utils.text import to_json

    folder = run_folder(run)
    with waiting("explaining", silent=as_json):
        found = why(folder, what_if=what_if or (), advice=not what_if)
    typer.echo(to_json(found.to_json()) if as_json else "\n".join(explanation_lines(found)))


def _profiled(traces: Sequence[Path], what_if: Sequence[str] | None, *, as_json: bool) -> None:
    """Of a loop that is not Shoal's."""
    from shoal.analysis.profiled import read
    from shoal.analysis.report.ranks import rank_lines, ranks_json
    from shoal.cli.waiting import waiting
    from shoal.utils.text import to_json

    if what_if:
        hint = "leave it out: only runs of Shoal can be run again"
        raise UserError("a trace says what was, not what would be", key="--what-if", value=what_if[0], hint=hint)
    ranks = []
    with waiting("reading traces", silent=as_json) as tell:
        for done, path in enumerate(traces):
            tell(done, len(traces), path.name)
            ranks.append(read(path))
    typer.echo(to_json(ranks_json(ranks)) if as_json else "\n".join(rank_lines(ranks)))
