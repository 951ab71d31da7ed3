"""``shoal show``: describe a topology, a recipe or a cluster file."""

from __future__ import annotations

from collections.abc import Mapping
from functools import wraps
from inspect import signature
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal.cli.commands import app
from shoal.cli.completion import complete_toml, complete_topology
from shoal.cli.descriptions import cluster_text, recipe_text
from shoal.cli.options import AsJson
from shoal.errors import UserError
from shoal.utils import limits
from shoal.utils.files import Source, check_output, several, write_whole
from shoal.utils.terminal import echo
from shoal.utils.text import to_json
from shoal.utils.toml import inline
from shoal.utils.units import byte_count, parse_option

if TYPE_CHECKING:
    from shoal.cluster import Cluster
    from shoal.utils.registry import Chosen

WORKERS = 8
EXAMPLES = """\
\b
Examples:
  shoal show cluster.toml                every device, host and link, with every default
  shoal show fusionllm                   a recipe: its settings, paper and claim
  shoal show ring --workers 8            a topology: its convergence rate and traffic
  shoal show base-k-plus-1 --workers 11 --set k=2
  shoal show graph --workers 4 --set "edges=[[0,1],[1,2],[2,3]]"
  shoal show matrices --workers 2 --set file=w.json
  shoal show fmmd --cluster cluster.toml --bytes "500 MB"
"""


def _show_topology(
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME",
            help="A name from `shoal list topology`, package.module:Class, a recipe or a cluster file.",
            autocompletion=complete_topology,
        ),
    ],
    workers: Annotated[
        int | None,
        typer.Option("--workers", min=1, max=limits.DEVICES, help=f"Number of identical workers (default: {WORKERS})."),
    ] = None,
    islands: Annotated[int, typer.Option("--islands", min=1, help="Number of islands to spread them over.")] = 1,
    cluster: Annotated[
        Path | None,
        typer.Option("--cluster", help="Use this cluster's workers and links.", autocompletion=complete_toml),
    ] = None,
    options: Annotated[
        list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="An option of the topology; repeatable.")
    ] = None,
    size: Annotated[str, typer.Option("--bytes", metavar="SIZE", help="Size of the model's parameters.")] = "100 MB",
    dot: Annotated[Path | None, typer.Option("--dot", help="Write the topology to this Graphviz file.")] = None,
    as_json: AsJson = False,
) -> None:
    """Show a topology's contraction and spectral gap per period, partners, bytes per round, and a drawing of each step.

    With --cluster, also show the time per round on its links, including contention.
    """
    from shoal import topology
    from shoal.analysis.report.topologies import DOT_HEAD, shape_dot, shape_json, shape_lines, shape_of
    from shoal.core.network import underlay_of

    there = _workers(cluster, workers, islands)
    peers, island = there.peers, {peer: there.island_of(peer) for peer in there.peers}
    chosen = _chosen(name, options or [])
    underlay = None if cluster is None else underlay_of(there)
    settled = topology.settle(chosen, base=Path(), peers=peers, underlay=lambda: underlay or topology.separate(peers))
    made = topology.make(settled)
    topology.check(made, peers, island)
    shown = name if not options else f"{name} ({', '.join(options)})"
    shape = shape_of(shown, made, peers, island, nbytes=parse_option("--bytes", size, byte_count), underlay=underlay)
    if dot is not None:
        check_output(dot, lambda text: text.startswith(DOT_HEAD), key="--dot")
        write_whole(dot, shape_dot(shape))
    echo(to_json(shape_json(shape)) if as_json else "\n".join(shape_lines(shape)))


@app.command("show", short_help="Show a topology, a recipe or a cluster file.", epilog=EXAMPLES)
@wraps(_show_topology)
def show_any(name: str, *, as_json: bool, **options: Any) -> None:
    from shoal.job import recipes
    from shoal.utils import registry

    if name.endswith(".toml") or Path(name).is_file():
        _refuse(options, "a cluster file")
        echo(cluster_text(Path(name), as_json=as_json))
    elif name in registry.names("topology") or name not in recipes.names():
        _show_topology(name, as_json=as_json, **options)
    else:
        _refuse(options, "a recipe")
        echo(recipe_text(name, as_json=as_json))


show_any.__doc__ = """Show a topology, a recipe or a cluster file.

All options except --json apply only to topologies. For a topology, it shows the contraction and spectral gap per
period, partners, bytes per round and a drawing of each step; with --cluster, also the time per round on its links.
"""


def _refuse(options: Mapping[str, Any], what: str) -> None:
    """Raise `UserError` if a topology's option was given for `what`, which is not a topology."""
    usual = {name: parameter.default for name, parameter in signature(_show_topology).parameters.items()}
    for name, value in options.items():
        if value != usual[name]:
            flag = {"options": "--set", "size": "--bytes"}.get(name, f"--{name}")
            raise UserError(f"{what} has no such option", key=flag, hint="leave it out")


def _workers(cluster: Path | None, workers: int | None, islands: int) -> Cluster:
    from shoal import cluster as clusters

    if cluster is None:
        return clusters.local(workers or WORKERS, islands=islands)
    if workers is not None or islands > 1:
        given = "--workers" if workers is not None else "--islands"
        raise UserError("the cluster file defines the workers", key=given, hint="leave it out")
    return clusters.load(cluster)


def _chosen(name: str, options: list[str]) -> Chosen:
    """The topology as a job would name it, with its options checked."""
    from pydantic import ValidationError

    from shoal.utils import registry

    source = Source.parse(f"name = {inline(name)}", file="", overrides=options)
    registry.strategy("topology", name)
    model = registry.options_model("topology", name)
    try:
        registry.options("topology", source.raw)
    except ValidationError as failed:
        raise several(source.problems(failed, model or registry.NoOptions, options=model)) from None
    return dict(source.raw)
