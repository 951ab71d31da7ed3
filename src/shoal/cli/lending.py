"""``shoal lend`` and ``borrow``: a friend's machine takes part in all runs of one host."""

from __future__ import annotations

import json
import time
from typing import Annotated, Any

import typer

from shoal.cli.commands import app
from shoal.cli.options import Address, AsJson, Device, LocalWorkers, Memory, Name, Relays, Runs, Threads, UploadLimit
from shoal.errors import UserError
from shoal.launcher.spec import LAST_PORT, RUNS, Elastic, JoinSource, LaunchSpec, ResourceOptions
from shoal.launcher.terminal import Terminal
from shoal.utils import cache
from shoal.utils.terminal import echo
from shoal.utils.text import aligned, to_json
from shoal.utils.units import byte_count, parse_option
from shoal.utils.waiting import starting, waiting

LEND_EXAMPLES = """\
\b
Examples:
  shoal lend shoal1…
  shoal lend shoal1… --memory "6 GB" --disk "30 GB"
"""
BORROW_EXAMPLES = """\
\b
Examples:
  shoal borrow                  within one network
  shoal borrow --relay public   between two homes
  shoal borrow --list
  shoal borrow --end mfrggzdf
"""


@app.command(epilog=LEND_EXAMPLES, short_help="Take part in all runs of one host, until Ctrl-C.")
def lend(
    invitation: Annotated[list[str], typer.Argument(metavar="INVITATION", help="What `shoal borrow` has printed.")],
    allow: Annotated[
        list[str] | None,
        typer.Option("--allow", metavar="NAME", help="Allow the host's jobs to use this local code; repeatable."),
    ] = None,
    memory: Memory = None,
    disk: Annotated[
        str | None,
        typer.Option("--disk", metavar="SIZE", help="Space for the cache and these runs (default: the cache's limit)."),
    ] = None,
    workers: LocalWorkers = None,
    threads: Threads = None,
    device: Device = None,
    name: Name = None,
    upload_limit: UploadLimit = None,
    runs: Runs = RUNS,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON lines, also those of each run.")] = False,
) -> None:
    """Lend this machine to one host: join each of its runs, and stay until it ends, even while the host is away.

    Between runs the device is free. Only that host can start work, and never on this machine's data. `shoal leave`
    leaves the current run, and Ctrl-C ends the loan.
    """
    spec = LaunchSpec(
        source=JoinSource(invitation=" ".join(invitation), allow=tuple(allow or ())),
        placement=Elastic(name=name, upload_limit=upload_limit),
        resources=ResourceOptions(workers=workers, memory=memory, threads=threads, device=device),
        runs=runs,
    )
    disk_bytes = cache.limit_bytes() if disk is None else parse_option("--disk", disk, byte_count)
    if disk_bytes <= 0:
        raise UserError("a run needs disk space", key="--disk", value=disk, hint='write "30 GB"')
    with starting(silent=as_json):
        from shoal.launcher import lending

    def show(report: dict[str, Any]) -> None:
        echo(to_json(report) if as_json else report["text"])

    raise typer.Exit(lending.lend(spec, disk_bytes, show, as_json=as_json))


@app.command(epilog=BORROW_EXAMPLES, short_help="Invite a machine to all runs that this one hosts.")
def borrow(
    relays: Relays = None,
    port: Annotated[
        int | None,
        typer.Option("--port", min=1, max=LAST_PORT, help="A forwarded UDP port, other than those of your runs."),
    ] = None,
    address: Address = None,
    listed: Annotated[bool, typer.Option("--list", help="List the standing invitations and their machines.")] = False,
    end: Annotated[
        list[str] | None,
        typer.Option("--end", metavar="NAME", help='End an invitation, that of a machine, or "all"; repeatable.'),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Print a standing invitation, with which a friend lends a machine to all runs that this one hosts.

    Whoever has it can read the model and the data of those runs, until you end it. Runs with private data are left out.
    The connection options are remembered, and apply to all standing invitations.
    """
    placement = Elastic(port=port, address=address, relays=tuple(relays or ()))
    if (listed or end) and (words := placement.words()):
        raise UserError("only used for a new invitation", key=words[0], hint="leave it out")
    with starting(silent=as_json):
        from shoal.launcher import borrowing

    if end:
        with waiting("telling the lent machines", silent=as_json):
            ended, unreached = borrowing.end(end)
        lines = [f"ended: {', '.join(ended) or 'none'}"]
        lines += [f"{peer} did not answer, and gets no more runs" for peer in unreached]
        echo(json.dumps({"ended": ended, "unreached": unreached}) if as_json else "\n".join(lines))
    elif listed:
        loans = borrowing.standing_loans()
        echo(json.dumps({"loans": loans}) if as_json else _table(loans))
    else:
        with Terminal(as_json=as_json) as terminal:
            invitation, advice = borrowing.invite(placement, terminal)
        name = invitation.admits.name
        text = f"this command lends a machine to all runs that you host, until `shoal borrow --end {name}`"
        text += f"\n\n  shoal lend {invitation}\n\n{advice}"
        echo(json.dumps({"invitation": str(invitation), "name": name, "advice": advice}) if as_json else text)


def _table(loans: list[dict[str, Any]]) -> str:
    rows = [("invitation", "created", "machine", "last seen")]
    for loan in loans:
        machines = [(peer, _date(seen_at)) for peer, seen_at in loan["machines"].items()]
        for peer, seen in machines or [("none yet", "")]:
            rows.append((loan["name"], _date(loan["created_at"]), peer, seen))
    return "\n".join(aligned(rows)) if loans else "there is no standing invitation; `shoal borrow` prints one"


def _date(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at))
