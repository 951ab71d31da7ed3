"""``shoal train`` and ``shoal simulate``."""

from __future__ import annotations

import enum
from pathlib import Path
from typing import Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.completion import complete_lab, complete_toml
from shoal.cli.launching import launch_and_exit
from shoal.cli.options import (
    ClusterFile,
    Device,
    FromStep,
    JobOrRun,
    JsonLines,
    Memory,
    Overrides,
    Recipe,
    Resume,
    Runs,
    Serve,
    Steps,
    Threads,
    Workers,
)
from shoal.errors import UserError
from shoal.launcher.spec import RUNS, JobSource, Lab, LaunchSpec, Local, Managed, Placement, ResourceOptions, Simulation

TRAIN_EXAMPLES = """\
\b
Examples:
  shoal train job.toml
  shoal train job.toml --steps 50 --set optimizer.lr=3e-4 --set mixing.name=gossip
  shoal train job.toml --resume
  shoal train runs/job/1 --resume --steps 2000
  shoal train job.toml --world lab --faults outage.toml
  shoal train job.toml --on spark --address spark://head:7077 --workers 8
  torchrun --nproc-per-node 4 -m shoal train job.toml
"""
SIMULATE_EXAMPLES = """\
\b
Examples:
  shoal simulate job.toml
  shoal simulate job.toml --timing --cluster big.toml --steps 10
  shoal simulate job.toml --faults outage.toml
"""


FAULTS = "A TOML script of timed host and link faults to inject."


class World(enum.StrEnum):
    """Where the workers run."""

    processes = "processes"
    lab = "lab"
    virtual = "virtual"


class Manager(enum.StrEnum):
    """A cluster manager that starts the workers."""

    spark = "spark"
    ray = "ray"


On = Annotated[Manager | None, typer.Option("--on", help="Start the workers on a Spark or Ray cluster.")]
ManagerAddress = Annotated[
    str | None,
    typer.Option(
        "--address",
        help="With --on: a Spark master (spark://HOST:7077, yarn) or a Ray head (HOST:6379, auto). Default: the one in"
        " Spark's settings or RAY_ADDRESS, else a temporary cluster on this machine.",
    ),
]


@app.command(epilog=TRAIN_EXAMPLES, short_help="Train a job, one process per device.")
def train(
    job: JobOrRun,
    world: Annotated[
        World,
        typer.Option(
            "--world",
            help="Run real processes on this machine, real processes behind the cluster's emulated links (lab),"
            " or a simulation (virtual).",
        ),
    ] = World.processes,
    script: Annotated[
        Path | None,
        typer.Option("--faults", "--script", help=FAULTS, autocompletion=complete_toml),
    ] = None,
    lab: Annotated[
        str | None,
        typer.Option("--lab", help="Use this running lab instead of starting one.", autocompletion=complete_lab),
    ] = None,
    pace: Annotated[
        bool, typer.Option("--pace/--no-pace", help="In a lab, slow computation to the cluster's device speeds.")
    ] = True,
    on: On = None,
    address: ManagerAddress = None,
    resume: Resume = False,
    from_step: FromStep = None,
    serve: Serve = False,
    steps: Steps = None,
    overrides: Overrides = None,
    recipe: Recipe = None,
    cluster: ClusterFile = None,
    workers: Workers = None,
    memory: Memory = None,
    threads: Threads = None,
    device: Device = None,
    runs: Runs = RUNS,
    as_json: JsonLines = False,
) -> None:
    """Train a job: one process per device of its cluster, on this machine.

    Under torchrun, or any launcher that sets RANK and WORLD_SIZE, each process becomes one worker instead. With
    --on, Spark or Ray starts those processes.

    Ctrl-C saves a checkpoint and stops; a second Ctrl-C stops at once.
    """
    if script is not None and world is World.processes:
        hint = "add --world lab, or --world virtual"
        raise UserError("faults need a lab or a simulation", key="--faults", value=str(script), hint=hint)
    if lab is not None and world is not World.lab:
        raise UserError("only used when training in a lab", key="--lab", value=lab, hint="add --world lab")
    if address is not None and on is None:
        raise UserError("only used with --on", key="--address", value=address, hint="add --on spark or --on ray")
    if on is not None and world is not World.processes:
        hint = "leave out --world or --on"
        raise UserError(f"{on} starts real processes", key="--world", value=world.value, hint=hint)
    placement: Placement = Local()
    if on is not None:
        placement = Managed(manager=on.value, address=address, prints_json=as_json)
    elif world is World.lab:
        placement = Lab(name=lab, faults=script, pace=pace)
    elif world is World.virtual:
        placement = Simulation(faults=script, command="train")
    spec = LaunchSpec(
        source=JobSource(path=job, recipe=recipe, cluster=cluster),
        placement=placement,
        resources=ResourceOptions(workers=workers, memory=memory, threads=threads, device=device),
        overrides=tuple(overrides or ()),
        steps=steps,
        resume=resume,
        from_step=from_step,
        serve=serve,
        runs=runs,
    )
    launch_and_exit(spec, as_json=as_json)


@app.command(epilog=SIMULATE_EXAMPLES, short_help="Simulate a job on a cluster, with real losses and predicted times.")
def simulate(
    job: JobOrRun,
    timing: Annotated[
        bool,
        typer.Option(
            "--timing", help="Simulate timing only, without tensors: a thousand devices take about half a minute."
        ),
    ] = False,
    faults: Annotated[Path | None, typer.Option("--faults", help=FAULTS, autocompletion=complete_toml)] = None,
    open: Annotated[
        bool,
        typer.Option(
            "--open", help="Simulate an elastic run with `shoal host` defaults: members join, leave and fail."
        ),
    ] = False,
    resume: Resume = False,
    from_step: FromStep = None,
    steps: Steps = None,
    overrides: Overrides = None,
    recipe: Recipe = None,
    cluster: ClusterFile = None,
    workers: Workers = None,
    runs: Runs = RUNS,
    as_json: JsonLines = False,
) -> None:
    """Simulate a job: run the training code on a simulated clock, with the cluster's device speeds and links.

    Without --timing the tensors are real, and the losses are bitwise identical to those of real training.
    """
    if timing and (resume or from_step is not None):
        raise UserError(
            "nothing to resume: timing mode computes no tensors", key="--resume", hint="leave out one of the two"
        )
    spec = LaunchSpec(
        source=JobSource(path=job, recipe=recipe, cluster=cluster),
        placement=Simulation(timing=timing, elastic=open, faults=faults),
        resources=ResourceOptions(workers=workers),
        overrides=tuple(overrides or ()),
        steps=steps,
        resume=resume,
        from_step=from_step,
        runs=runs,
    )
    launch_and_exit(spec, as_json=as_json)
