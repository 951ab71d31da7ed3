"""Options that several commands share."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from shoal.cli.completion import complete_key, complete_recipe, complete_run, complete_toml
from shoal.launcher.spec import INVITE_FOR
from shoal.utils import limits

JobFile = Annotated[Path, typer.Argument(metavar="JOB", help="The job file.", autocompletion=complete_toml)]
JobOrRun = Annotated[
    Path,
    typer.Argument(metavar="JOB", help="The job file, or with --resume a run's folder.", autocompletion=complete_toml),
]
Overrides = Annotated[
    list[str] | None,
    typer.Option(
        "--set", metavar="KEY=VALUE", help="Override a key of the job file; repeatable.", autocompletion=complete_key
    ),
]
Recipe = Annotated[
    str | None,
    typer.Option(
        "--recipe", help="Apply a published system's settings (`shoal list recipes`).", autocompletion=complete_recipe
    ),
]
ClusterFile = Annotated[
    Path | None,
    typer.Option("--cluster", help="Use this cluster file instead of the job's.", autocompletion=complete_toml),
]
Workers = Annotated[
    int | None,
    typer.Option(
        "--workers", min=1, max=limits.DEVICES, help="Workers on this machine, for a job without a cluster file."
    ),
]
ClusterArgument = Annotated[Path, typer.Argument(help="A cluster file.", autocompletion=complete_toml)]
Run = Annotated[Path, typer.Argument(help="A run's folder.", autocompletion=complete_run)]
RunOrRuns = Annotated[
    Path, typer.Argument(help="A run's folder, or runs/JOB for the job's newest run.", autocompletion=complete_run)
]
ElasticRun = Annotated[
    Path | None,
    typer.Argument(metavar="[RUN]", help="The run's folder, if several are active here.", autocompletion=complete_run),
]
CheckpointStep = Annotated[
    int | None, typer.Option("--step", help="Step of the checkpoint (default: the best if it was kept, or the newest).")
]
AskedPeer = Annotated[str | None, typer.Option("--peer", help="Ask this worker's copy (default: the mean).")]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]
Exact = Annotated[
    bool,
    typer.Option("--exact", help="If the weights do not fit on the GPU, stream them instead of quantising them."),
]
Stages = Annotated[
    bool | None,
    typer.Option(
        "--stages/--no-stages",
        help="Answer on the run's pipeline stages, or in this process (default: on the stages if the model does not fit"
        " here; for chat and serve also if they are running).",
    ),
]

# The options of the commands that start a run.
Resume = Annotated[
    bool,
    typer.Option("--resume", help="Resume the named run, or the newest one of this job and data, if there is one."),
]
FromStep = Annotated[
    int | None,
    typer.Option("--from-step", min=0, help="Resume from this earlier checkpoint, or from 0; implies --resume."),
]
Steps = Annotated[int | None, typer.Option("--steps", min=1, help="Total steps to train; short for --set run.steps=N.")]
Host = Annotated[bool, typer.Option("--host", help="Print an invitation with which other machines join.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Write the job file, but do not train.")]
Serve = Annotated[
    bool,
    typer.Option("--serve", help="Stay up after the last step, for late members and `shoal chat`; sets run.serve."),
]
Memory = Annotated[
    str | None,
    typer.Option(
        "--memory",
        metavar="SIZE",
        help='Memory per worker, launcher included, such as "6 GB" (default: what is free; on a Mac, half or more).',
    ),
]
Runs = Annotated[Path, typer.Option("--runs", help="Folder that stores runs.", autocompletion=complete_run)]
JsonLines = Annotated[bool, typer.Option("--json", help="Print JSON lines: the reports, then the summary.")]
LocalWorkers = Annotated[
    int | None,
    typer.Option(
        "--workers", min=1, max=limits.PROCESSES, help="Workers on this machine (default: one per GPU, or 1)."
    ),
]
Threads = Annotated[
    int | None,
    typer.Option(
        "--threads", min=1, max=limits.THREADS, help="CPU threads per worker (default: its share of the cores)."
    ),
]
Device = Annotated[
    str | None,
    typer.Option(
        "--device",
        help='"cpu", "cuda", "cuda:1", "cuda:0,2", "mps" or "xpu" (default: the GPUs that help, else the CPU).',
    ),
]
Name = Annotated[
    str | None,
    typer.Option(
        "--name",
        help="This machine's name in the run (default: its host name). The model card credits it, if it is given.",
    ),
]
Port = Annotated[
    int | None,
    typer.Option(
        "--port",
        min=1,
        max=65535,
        help="UDP port to listen on; set it to one that your router forwards (default: any).",
    ),
]
Relays = Annotated[
    list[str] | None,
    typer.Option(
        "--relay",
        help="`public` for the relays of iroh's makers, the line printed by `shoal relay`, or an iroh relay's URL;"
        " repeatable.",
    ),
]
Address = Annotated[
    str | None,
    typer.Option("--address", help="Public host name or IP address of that port, if it cannot be detected."),
]
UploadLimit = Annotated[
    str | None,
    typer.Option(
        "--upload-limit",
        metavar="RATE",
        help='The most that this machine sends, such as "5 Mbps". A run remembers it; `none` lifts it.',
    ),
]
InviteFor = Annotated[
    str | None,
    typer.Option("--invite-for", metavar="TIME", help=f"How long the invitation is valid (default: {INVITE_FOR})."),
]

# The options that describe a pretraining run.
ModelSize = Annotated[
    str | None, typer.Option("--size", metavar="COUNT", help="All parameters of the new model, such as 124M.")
]
Tokens = Annotated[
    str | None,
    typer.Option("--tokens", metavar="COUNT", help="Tokens to train on, such as 3B (default: as suits the size)."),
]
Uplink = Annotated[str, typer.Option("--uplink", metavar="RATE", help="The slowest uplink of the cards' owners.")]
