"""``shoal lab``: emulate distant hosts and slow links on this machine, for any program."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from shoal.cli.commands import Group, app
from shoal.cli.completion import complete_lab, complete_toml
from shoal.cli.options import AsJson, ClusterArgument
from shoal.errors import UserError
from shoal.utils import units
from shoal.utils.terminal import echo
from shoal.utils.text import plural
from shoal.utils.units import parse_option, show_bandwidth, show_bytes, show_latency

if TYPE_CHECKING:
    from shoal.simulation.lab import Lab

EPILOG = """\
\b
Examples:
  shoal lab up cluster.toml
  shoal lab run oslo -- iperf3 --server
  shoal lab run bern -- torchrun --nnodes 2 --node-rank 1 --master-addr oslo train.py
  shoal lab set oslo bern --bandwidth "10 Mbps" --latency "50 ms"
  shoal lab cut bern
  shoal lab down --all
"""

lab = typer.Typer(
    help="Emulate a cluster's hosts and slow links on this machine (Linux).",
    epilog=EPILOG,
    cls=Group,
    rich_markup_mode=None,
)
app.add_typer(lab, name="lab")


def _complete_host(incomplete: str) -> list[str]:
    from shoal.simulation.lab import running

    return [host for found in running() for host in found.hosts if host.startswith(incomplete)]


Which = Annotated[
    str | None,
    typer.Option("--lab", help="The lab's name, if several are up.", autocompletion=complete_lab),
]
Host = Annotated[str, typer.Argument(help="A host of the lab.", autocompletion=_complete_host)]
Other = Annotated[
    str | None, typer.Argument(help="The link's other host (default: all links).", autocompletion=_complete_host)
]
OneWay = Annotated[bool, typer.Option("--one-way", help="Change only the direction from the first host to the second.")]


@lab.command(epilog="\b\nExample:\n  shoal lab up cluster.toml")
def up(
    cluster: ClusterArgument,
    name: Annotated[str | None, typer.Option("--name", help="The lab's name (default: the cluster's).")] = None,
    queue: Annotated[str, typer.Option("--queue", help="Buffer of each link, as queueing time.")] = "200 ms",
    congestion: Annotated[
        str | None, typer.Option("--congestion", help="TCP congestion control: cubic, bbr or reno.")
    ] = None,
    sysctl: Annotated[
        list[str] | None,
        typer.Option("--sysctl", help="A network sysctl for all hosts, as NAME=VALUE; repeatable."),
    ] = None,
    seed: Annotated[int, typer.Option("--seed", help="Seed for packet loss and jitter.")] = 0,
    router: Annotated[
        list[str] | None,
        typer.Option(
            "--router", help="Put HOST behind a home NAT, or a symmetric one with HOST=symmetric; repeatable."
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Start a lab. It runs until `shoal lab down` or a reboot."""
    from shoal import cluster as clusters
    from shoal.simulation.lab import Settings, start
    from shoal.simulation.lab.nat import routers

    described = clusters.load(cluster)
    settings = Settings(
        queue_s=parse_option("--queue", queue, units.seconds),
        congestion=congestion,
        sysctls=tuple(_sysctl(text) for text in sysctl or ()),
        seed=seed,
        routers=routers(router or [], list(described.hosts)),
    )
    made = start(described, settings, name=name)
    if as_json:
        echo(json.dumps(made.status()))
        return
    echo(f"lab {made.name!r} is up: {plural(len(made.hosts), 'host')}")
    for host, (v4, v6) in made.addresses.items():
        echo(f"  {host:<16} {v4:<12} {v6}")
    for note in made.notes:
        echo(f"  note: {note}")
    echo(f"run a command in it: shoal lab run {made.hosts[0]} -- COMMAND")


@lab.command(
    context_settings={"ignore_unknown_options": True},
    epilog="\b\nExamples:\n  shoal lab run oslo -- bash\n  shoal lab run bern -- python serve.py --port 80",
)
def run(
    host: Host,
    command: Annotated[list[str], typer.Argument(help="The command to run, after --.")],
    which: Which = None,
) -> None:
    """Run a command on a host of a lab. Hosts can reach each other by name."""
    from shoal.simulation.lab import find

    program = find(which).command(host, command)
    os.execv(sys.executable, program)


@lab.command(epilog="\b\nExamples:\n  shoal lab status\n  shoal lab status --json")
def status(
    which: Which = None, as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per lab.")] = False
) -> None:
    """Show the running labs: hosts, links, traffic, and whether the emulation keeps up."""
    from shoal.simulation.lab import find, running

    labs = [find(which)] if which is not None else running()
    if not labs and not as_json:
        echo("no lab is up; bring one up with shoal lab up CLUSTER.toml")
    for found in labs:
        if not found.alive():
            echo(f"lab {found.name!r} is gone; clean up with shoal lab down {found.name}")
        elif as_json:
            echo(json.dumps({"name": found.name, **found.status()}))
        else:
            _show(found)


@lab.command("set", epilog='\b\nExample:\n  shoal lab set oslo bern --bandwidth "10 Mbps" --loss "1 %"')
def set_link(
    source: Host,
    target: Host,
    bandwidth: Annotated[str | None, typer.Option("--bandwidth", help='Bandwidth, such as "10 Mbps".')] = None,
    latency: Annotated[str | None, typer.Option("--latency", help='One-way latency, such as "20 ms".')] = None,
    jitter: Annotated[str | None, typer.Option("--jitter", help='Standard deviation of the latency: "2 ms".')] = None,
    loss: Annotated[str | None, typer.Option("--loss", help='Packet loss rate, such as "0.1 %".')] = None,
    corrupt: Annotated[str | None, typer.Option("--corrupt", help='Rate of packets with a flipped bit: "1 %".')] = None,
    one_way: OneWay = False,
    which: Which = None,
) -> None:
    """Change a link while the lab runs."""
    from shoal.simulation.lab import Change

    def figure(flag: str, text: str | None, parse: Callable[[object], float]) -> float | None:
        return None if text is None else parse_option(flag, text, parse)

    change = Change(
        do="set",
        from_=source,
        to=target,
        one_way=one_way,
        bandwidth=figure("--bandwidth", bandwidth, units.bandwidth),
        latency=figure("--latency", latency, units.seconds),
        jitter=figure("--jitter", jitter, units.seconds),
        loss=figure("--loss", loss, units.share),
        corrupt=figure("--corrupt", corrupt, units.share),
    )
    _change(change, which)


def _links(do: Literal["cut", "heal"], meaning: str) -> None:
    """Add a command that applies `do` to one link, or to all links of a host."""

    def change(host: Host, other: Other = None, one_way: OneWay = False, which: Which = None) -> None:
        from shoal.simulation.lab import Change

        if other is None:
            _change(Change(do=do, host=host), which)
        else:
            _change(Change(do=do, from_=host, to=other, one_way=one_way), which)

    lab.command(do, help=meaning, epilog=f"\b\nExamples:\n  shoal lab {do} oslo bern\n  shoal lab {do} bern")(change)


def _host(do: Literal["pause", "resume", "kill"], meaning: str) -> None:
    """Add a command that applies `do` to a host."""

    def change(host: Host, which: Which = None) -> None:
        from shoal.simulation.lab import Change

        _change(Change(do=do, host=host), which)

    lab.command(do, help=meaning, epilog=f"\b\nExample:\n  shoal lab {do} bern")(change)


_links("cut", "Cut a link, or all links of a host. Packets in flight are lost.")
_links("heal", "Restore a link that was cut, or all links of a host.")
_host("pause", "Freeze all processes of a host, as if it were suspended.")
_host("resume", "Resume the processes of a paused host.")
_host("kill", "Kill all processes of a host and cut its links, as in a power failure.")


@lab.command(
    context_settings={"ignore_unknown_options": True},
    epilog="\b\nExamples:\n  shoal lab play outage.toml\n  shoal lab play churn.toml -- shoal join INVITATION",
)
def play(
    script: Annotated[Path, typer.Argument(help="A fault script (TOML).", autocompletion=complete_toml)],
    joining: Annotated[
        list[str] | None, typer.Argument(metavar="[COMMAND]...", help="The command that joining hosts run, after --.")
    ] = None,
    which: Which = None,
) -> None:
    """Apply the events of a fault script, timed from now. With a command, wait until the script ends."""
    from shoal.simulation.lab import find, load_script

    found = find(which)
    changes = load_script(script, found.hosts)
    if any(change.do == "join" for change in changes) and not joining:
        hint = f"add it: shoal lab play {script} -- COMMAND"
        raise UserError("its join events need a command", file=str(script), hint=hint)
    echo(f"{plural(len(changes), 'change')}, the last in {changes[-1].at:g} s")
    found.play(changes, joining=joining or ())


@lab.command(epilog="\b\nExamples:\n  shoal lab down\n  shoal lab down --all")
def down(
    name: Annotated[str | None, typer.Argument(help="The lab's name.", autocompletion=complete_lab)] = None,
    everything: Annotated[bool, typer.Option("--all", help="Stop all labs, and clean up after crashed ones.")] = False,
) -> None:
    """Stop a lab and every process on its hosts."""
    from shoal.simulation.lab import find, running

    known = {found.name: found for found in running()}
    for found in known.values() if everything else [known[name] if name in known else find(name)]:
        found.down()
        echo(f"lab {found.name!r} is down")


def _change(change: Any, which: str | None) -> None:
    from shoal.simulation.lab import find

    if found := change.problem():
        key, problem, hint = found
        raise UserError(problem, key=key, hint=hint)
    find(which).change(change)


def _sysctl(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals:
        raise UserError("no value", key="--sysctl", value=text, hint=f"write {text}=VALUE")
    return name, value


def _show(found: Lab) -> None:

    told = found.status()
    echo(f"lab {found.name!r}: up for {told['seconds']:.0f} s, {found.priority} priority")
    for host in told["hosts"]:
        processes = "1 process" if host["processes"] == 1 else f"{host['processes']} processes"
        moved = f"{show_bytes(host['sent_bytes'])} sent, {show_bytes(host['received_bytes'])} received"
        echo(f"  {host['name']:<16} {processes}, {moved}")
    for way in told["ways"]:
        figures = f"{show_bandwidth(way['bandwidth_bytes_per_s'])}, {show_latency(way['latency_s'])}"
        if way["jitter_s"]:
            figures += f" ± {show_latency(way['jitter_s'])}"
        if way["loss"]:
            figures += f", {way['loss']:.2%} lost"
        state = "" if way["up"] else "  CUT"
        waiting = f", {show_bytes(way['queued_bytes'])} waiting, {way['dropped_packets']} dropped"
        echo(f"  {way['from']} > {way['to']}: {figures}{waiting}{state}")
    if told["late_turns"]:
        share = told["late_turns"] / told["turns"]
        echo(f"  the emulation ran late in {share:.2%} of its ticks, by {1e3 * told['latest_s']:.1f} ms at most")
    for note in told["notes"]:
        echo(f"  note: {note}")
