"""``shoal probe``: measure devices and links, and write a cluster file."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal.cli.commands import app
from shoal.cli.completion import complete_toml
from shoal.errors import UserError
from shoal.utils import limits
from shoal.utils.files import check_target, write_whole
from shoal.utils.terminal import echo
from shoal.utils.text import plural
from shoal.utils.units import byte_count, parse_option
from shoal.utils.waiting import waiting

if TYPE_CHECKING:
    from shoal.analysis.probe.figures import Settings, Survey
    from shoal.analysis.probe.merge import Change
    from shoal.analysis.probe.protocol import Progress
    from shoal.cluster import Cluster
    from shoal.launcher.startup import ForkServer
    from shoal.processes.external.ranks import RankInfo

EXAMPLES = """\
\b
Examples:
  shoal probe                                      this machine
  torchrun --nnodes 3 ... -m shoal probe           all machines, started by torchrun or Slurm
  torchrun ... -m shoal probe --update cluster.toml
  shoal probe --lab --cluster cluster.toml --out measured.toml
"""
DEFAULT_OUT = Path("cluster.toml")


@app.command(epilog=EXAMPLES, short_help="Measure devices and links, and write cluster.toml.")
def probe(
    context: typer.Context,
    out: Annotated[
        Path | None,
        typer.Option("--out", help="File to write (default: cluster.toml, or the file given to --update)."),
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option(
            "--workers", min=1, max=limits.PROCESSES, help="Processes on this machine (default: 1, or one per GPU)."
        ),
    ] = None,
    cluster: Annotated[
        Path | None,
        typer.Option("--cluster", help="Take device and host names from this file.", autocompletion=complete_toml),
    ] = None,
    lab: Annotated[
        bool, typer.Option("--lab", help="Measure an emulation of --cluster instead of this machine.")
    ] = False,
    update: Annotated[
        Path | None,
        typer.Option(
            "--update", help="Update this file, keeping what is not measured again.", autocompletion=complete_toml
        ),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
    seconds: Annotated[float, typer.Option("--seconds", min=0.1, help="Time limit per link and direction.")] = 4.0,
    nbytes: Annotated[str, typer.Option("--bytes", help="Traffic limit per link and direction.")] = "1 GB",
    precision: Annotated[
        str, typer.Option("--precision", help="Record device speed in float32 or bfloat16.")
    ] = "float32",
    fast_links: Annotated[
        str, typer.Option("--fast-links", help="Measure the path of this run.fast_links: auto, always or never.")
    ] = "auto",
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON lines: the progress, then the result.")] = False,
    operators: Annotated[
        bool, typer.Option("--operators", help="Time operators, for better predictions. Has its own --help.")
    ] = False,
    from_run: Annotated[
        bool, typer.Option("--from-run", help="Take device speeds from a finished run. Has its own --help.")
    ] = False,
) -> None:
    """Measure devices and links, group hosts into islands, and write a cluster file.

    By itself it measures this machine. Under torchrun, or any launcher that sets RANK and WORLD_SIZE, it measures all
    participating machines and the links between them, and rank 0 writes the file.
    """
    from shoal.launcher.startup import fork_server
    from shoal.processes.external.ranks import place

    here = place()
    server = context.with_resource(fork_server()) if here is None else None
    if lab and (cluster is None or here is not None):
        problem = "there is no cluster to emulate"
        hint = "add --cluster FILE"
        if here is not None:
            problem = "cannot be used when RANK and WORLD_SIZE are set"
            hint = "leave it out"
        raise UserError(problem, key="--lab", hint=hint)
    from shoal.analysis.probe.figures import Settings

    if fast_links not in ("auto", "always", "never"):
        raise UserError("no such setting", key="--fast-links", value=fast_links, hint="write auto, always or never")
    target, old, named = _check(out, update, cluster, workers, here, precision=precision, force=force)
    settings = Settings(seconds=seconds, nbytes=float(parse_option("--bytes", nbytes, byte_count)))
    with _shown(as_json, leads=here is None or here.leads) as tell:
        if lab and named:
            survey = _measure_lab(settings, named, tell, server, fast_links)
        else:
            survey = _measure(here, settings, named, workers, tell, server, fast_links)
    if survey is not None:
        _finish(survey, target, old, precision, as_json)


def _check(
    out: Path | None,
    update: Path | None,
    cluster: Path | None,
    workers: int | None,
    here: RankInfo | None,
    *,
    precision: str,
    force: bool,
) -> tuple[Path, Cluster | None, Cluster | None]:
    """Validate the options before measuring. Returns the output path and the ``--update`` and ``--cluster`` files."""
    from shoal import cluster as clusters
    from shoal.analysis.probe.figures import PRECISIONS

    if precision not in PRECISIONS:
        raise UserError("no such precision", key="--precision", value=precision, hint="write float32 or bfloat16")
    if workers is not None and (here or cluster):
        who = "torchrun" if here else f"the cluster {cluster}"
        problem = f"{who} sets the number of processes"
        raise UserError(problem, key="--workers", value=workers, hint="leave it out")
    leads = here is None or here.leads  # only rank 0 needs the files
    target = out or update or DEFAULT_OUT
    if leads:
        if target.exists() and not (force or target == update):
            hint = "name another with --out, overwrite it with --force, or update it with --update"
            raise UserError("exists already", file=str(target), hint=hint)
        check_target(target)
    names = clusters.load(cluster) if cluster and (leads or cluster.exists()) else None
    if names and here and here.size != len(names.peers):
        raise UserError(
            f"must equal the cluster's {plural(len(names.peers), 'device')}",
            key="WORLD_SIZE",
            value=here.size,
            hint=f"start {len(names.peers)}, or leave out --cluster",
        )
    old = clusters.load(update) if update and leads else None
    return target, old, names


# ------------------------------------------------------------------------------------------------------- measuring


def _measure(
    here: RankInfo | None,
    settings: Settings,
    named: Cluster | None,
    workers: int | None,
    tell: Callable[[Progress], None],
    server: ForkServer | None,
    fast_links: str,
) -> Survey | None:
    """Measure as one rank of a launcher, or in processes started here. Returns None on ranks other than 0."""
    from shoal.analysis.probe.host_facts import gpus
    from shoal.analysis.probe.measure import Spec, measure
    from shoal.analysis.probe.one_peer import take_part
    from shoal.cluster import local
    from shoal.preparation.slots import Slot, threads_each
    from shoal.processes.external.gather import gathered
    from shoal.worlds.slurm import as_torchrun

    # A later `shoal train` under the same launcher gives rank n the n-th device in sorted order, so devices are named
    # after their ranks rather than their hosts.
    peers = list((named if named and not here else local(here.size if here else workers or gpus() or 1)).peers)
    kinds, numbers = _devices(peers, named)
    together = int(as_torchrun(os.environ).get("LOCAL_WORLD_SIZE", "1")) if here else len(peers)
    threads = threads_each([Slot.here(n) for n in range(together)])
    spec = Spec(
        peers=peers,
        settings=settings,
        threads=threads,
        kinds=kinds,
        numbers=numbers,
        names=_names(peers, named),
        fast_links=fast_links,
    )
    if here is None:
        return measure(spec, progress=tell, server=server)
    me = peers[here.rank]
    spec = replace(spec, numbers={me: here.local % max(1, gpus())})
    with gathered(here) as (meeting, _):
        return take_part(me, spec, tell, coordinator=meeting)


def _measure_lab(
    settings: Settings, cluster: Cluster, tell: Callable[[Progress], None], server: ForkServer | None, fast_links: str
) -> Survey:
    """Measure a lab's links, with devices paced to the speeds in the cluster file."""
    from shoal.analysis.probe.measure import Spec, measure
    from shoal.simulation import lab as labs

    peers = list(cluster.peers)
    spec = Spec(
        peers=peers,
        settings=settings,
        kinds=dict.fromkeys(peers, "cpu"),
        names=_names(peers, cluster),
        paces={d.name: (d.flops, d.memory_bandwidth_bytes_per_s) for d in cluster.devices},
        fast_links=fast_links,
    )
    with labs.up(cluster) as lab:
        first = lab.addresses[cluster.device(peers[0]).host][0]
        return measure(
            spec,
            wrap=lambda peer: lab.command(cluster.device(peer).host, []),
            environment=lambda peer: {"MASTER_ADDR": first, "MASTER_PORT": str(labs.MEETING_PORT)},
            progress=tell,
            server=server,
        )


def _names(peers: list[str], named: Cluster | None) -> dict[str, tuple[str, str]]:
    """Peer → (device, host): the n-th peer is the n-th device in the order of names."""
    if named is None:
        return {}
    return {peer: (device.name, device.host) for peer, device in zip(peers, named.devices, strict=True)}


def _devices(peers: list[str], named: Cluster | None) -> tuple[dict[str, str], dict[str, int]]:
    """Each peer's device kind, if a file gives it, and its index among this machine's devices."""
    if named is None:
        return {}, {peer: n for n, peer in enumerate(peers)}
    kinds = {peer: device.kind for peer, device in zip(peers, named.devices, strict=True)}
    of_kind = {kind: [peer for peer in peers if kinds[peer] == kind] for kind in set(kinds.values())}
    return kinds, {peer: of_kind[kinds[peer]].index(peer) for peer in peers}


# --------------------------------------------------------------------------------------------------------- showing


@contextmanager
def _shown(as_json: bool, *, leads: bool) -> Iterator[Callable[[Progress], None]]:
    """Progress as JSON lines, as a status line on a terminal, or as plain lines."""
    from shoal.utils.console import Console

    if not leads:
        yield lambda at: None
    elif as_json:
        yield lambda at: echo(json.dumps({"kind": "progress", **asdict(at)}))
    elif Console().is_terminal:
        with waiting("starting", silent=False) as tell:
            yield lambda at: tell(at.done, at.total, at.text)
    else:
        yield lambda at: echo(f"{at.done}/{at.total}  {at.text}")


def _finish(survey: Survey, out: Path, old: Cluster | None, precision: str, as_json: bool) -> None:
    """Write the cluster file atomically and summarise it."""
    from shoal.analysis.probe.describe import as_text, to_cluster
    from shoal.analysis.probe.merge import merge
    from shoal.cluster import matrix_text

    changes: list[Change] = []
    if old is None:
        cluster = to_cluster(survey, name=out.stem, precision=precision)
    else:
        cluster, changes = merge(old, survey, precision=precision)
    text = as_text(cluster, survey, when=f"{datetime.now().astimezone():%Y-%m-%d %H:%M %Z}")
    try:
        write_whole(out, text)
    except OSError as error:
        raise UserError(f"cannot write: {error.strerror}", file=str(out), hint="name another --out") from error
    islands = {name: [h.name for h in cluster.hosts.values() if h.island == name] for name in cluster.islands}
    if as_json:
        told: dict[str, Any] = {"kind": "survey", "out": str(out), "islands": islands}
        echo(json.dumps({**told, "changes": [asdict(change) for change in changes], **survey.to_json()}))
        return
    echo(matrix_text(cluster))
    for name, hosts in islands.items():
        echo(f"{name}: {', '.join(hosts)}")
    for change in changes:
        echo(str(change))
    if old is not None and not changes:
        echo("nothing has changed by more than 5 %")
    echo(f"wrote {out}")
