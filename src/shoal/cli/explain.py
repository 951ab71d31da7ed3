"""``shoal explain``: find a run's bottlenecks and estimate the effect of changes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.options import AsJson, RunOrRuns
from shoal.errors import UserError
from shoal.utils.terminal import echo
from shoal.utils.text import to_json
from shoal.utils.waiting import waiting

EXAMPLES = """\
\b
Examples:
  shoal explain runs/job/1
  shoal explain runs/job/1 --what-if "link north-south 2x"
  shoal explain runs/job/1 --what-if "device 3 at 0.5x" --what-if "codec int8"
  shoal explain runs/job/1 --what-if "schedule gpipe" --what-if "mixing.bucket=1 MiB"
  shoal explain traces/                 torch.profiler traces of another training loop
"""


@app.command(epilog=EXAMPLES, short_help="Find a run's bottlenecks, and the changes that would help.")
def explain(
    run: RunOrRuns,
    what_if: Annotated[
        list[str] | None,
        typer.Option("--what-if", metavar="CHANGE", help="Only predict the step time with this change; repeatable."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Show what a run waited for, and which changes would help most, with the settings to write.

    Works on real and simulated runs. Each change is evaluated by simulating the run with its recorded durations.

    Also breaks down the steps of any other training loop from torch.profiler traces: one file, or a folder with those
    of all ranks.
    """
    from shoal.analysis.profiled.reading import find

    if not (run / "job.toml").is_file() and (traces := [run] if run.is_file() else find(run)):
        _profiled(traces, what_if, as_json=as_json)
        return
    from shoal.analysis.explain.explanation import explain as why
    from shoal.analysis.report.explaining import explanation_lines
    from shoal.analysis.report.measured import run_folder

    folder = run_folder(run)
    with waiting("explaining", silent=as_json):
        found = why(folder, what_if=what_if or (), advice=not what_if)
    echo(to_json(found.to_json()) if as_json else "\n".join(explanation_lines(found)))


def _profiled(traces: Sequence[Path], what_if: Sequence[str] | None, *, as_json: bool) -> None:
    """Explain torch.profiler traces of another training loop."""
    from shoal.analysis.profiled.rank import read_ranks
    from shoal.analysis.report.explaining import rank_lines, ranks_json

    if what_if:
        hint = "leave it out: only Shoal's own runs can be simulated"
        raise UserError("not available for profiler traces", key="--what-if", value=what_if[0], hint=hint)
    with waiting("reading traces", silent=as_json) as tell:

        def announced() -> Iterator[Path]:
            for done, path in enumerate(traces):
                tell(done, len(traces), path.name)
                yield path

        ranks = read_ranks(announced())
    echo(to_json(ranks_json(ranks)) if as_json else "\n".join(rank_lines(ranks)))
