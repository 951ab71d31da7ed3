"""``shoal leave``, ``end`` and ``peers``: manage an elastic run on this machine."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.completion import complete_run
from shoal.cli.launching import launch_and_exit
from shoal.cli.options import AsJson, ElasticRun, JsonLines
from shoal.errors import UserError
from shoal.launcher.spec import Elastic, JoinSource, LaunchSpec
from shoal.utils.system import quoted
from shoal.utils.terminal import echo
from shoal.utils.waiting import waiting

SUMMARY_S = 30.0
"""How long a run may take to write its summary once its workers have exited."""
LEAVE_EXAMPLES = "\b\nExample:\n  shoal leave"
END_EXAMPLES = "\b\nExamples:\n  shoal end\n  shoal end runs/job-open/1   after you have left it"
PEERS_EXAMPLES = "\b\nExample:\n  shoal peers"


@app.command(epilog=LEAVE_EXAMPLES, short_help="Leave the run; the other members continue.")
def leave(run: ElasticRun = None) -> None:
    """Leave the elastic run on this machine, like Ctrl-C in its terminal. The other members continue."""
    from shoal.roster.active_runs import find, is_going_on

    there = find(run)
    there.ask_to_leave()
    with waiting("leaving", silent=False):
        while is_going_on(there.folder):
            time.sleep(0.1)
    echo(f"left {there.folder}")


@app.command(epilog=END_EXAMPLES, short_help="As the host, stop the run for all members.")
def end(
    run: Annotated[
        Path | None,
        typer.Argument(
            metavar="[RUN]", help="The run's folder, unless it is the one active here.", autocompletion=complete_run
        ),
    ] = None,
    as_json: JsonLines = False,
) -> None:
    """Stop an elastic run that this machine has hosted, for all its members. They save, and the run can be resumed.

    If this machine has left the run, it returns to tell them. If they have finished, it gets their model instead.
    """
    from shoal.roster.active_runs import active_run, find
    from shoal.roster.credentials import NetworkFolder
    from shoal.runtime.loop.reporting import except_for

    folder = find(None).folder if run is None else run
    network = NetworkFolder(folder)
    identity = network.charter.run
    network.refuse_unless_host()
    if (active := active_run(identity)) is None:
        source = JoinSource(invitation=str(folder), ends=True)
        launch_and_exit(LaunchSpec(source=source, placement=Elastic()), as_json=as_json)
    with waiting("ending the run", silent=as_json):
        unreached = _end_active(active.folder)
    if as_json:
        echo(json.dumps({"kind": "ended", "folder": str(active.folder), "unreached": unreached}))
    else:
        echo(f"ended {active.folder}, {except_for(unreached)}" if unreached else f"ended {active.folder}")


def _end_active(folder: Path) -> Sequence[str]:
    """Have the workers in `folder` end their run. Returns the members that they could not tell."""
    from shoal.analysis.report.summary import Summary
    from shoal.roster.active_runs import is_going_on
    from shoal.roster.credentials import NetworkFolder
    from shoal.runtime.worker import RunFolder

    earlier = Summary.read(RunFolder(folder))
    NetworkFolder(folder).request_ending()
    while is_going_on(folder):
        time.sleep(0.1)
    deadline = time.monotonic() + SUMMARY_S
    while (summary := Summary.read(RunFolder(folder))) == earlier and time.monotonic() < deadline:
        time.sleep(0.1)
    if summary is None or summary == earlier or summary.status == "failed" or summary.end_command:
        problem = "this machine has left the run, and may not have told the others"
        raise UserError(problem, file=str(folder), hint=f"type: shoal end {quoted(str(folder))}")
    return summary.unreached


@app.command(epilog=PEERS_EXAMPLES, short_help="List the members with their state, work and traffic.")
def peers(run: ElasticRun = None, as_json: AsJson = False) -> None:
    """List the present and former members of the elastic run here, and show its loss and the time left.

    `work`, `uploaded` and `downloaded` are each member's totals over the whole run. `round trip`, `sent` and `received`
    describe this machine's link to it now.
    """
    from shoal.cli.members import peer_lines, progress_line
    from shoal.roster.active_runs import find
    from shoal.roster.club import RunProgress, club_members
    from shoal.roster.credentials import NetworkFolder

    there = find(run)
    network = NetworkFolder(there.folder)
    views = network.views()
    members = club_members(network, views)
    progress = RunProgress.read(network)
    if as_json:
        report = {
            "folder": str(there.folder),
            "workers": [asdict(view) for view in views],
            "left": [member.peer for member in network.former_members()],
            "members": [asdict(member) for member in members],
            "progress": progress and progress.model_dump(),
        }
        echo(json.dumps(report))
    elif views:
        echo("\n".join([*peer_lines(views, members), *([progress_line(progress)] if progress else [])]))
    else:
        echo("this machine's worker is still starting")
