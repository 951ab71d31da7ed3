"""``shoal finetune``: from a model and its data to a trained run, without writing a job file."""

from __future__ import annotations

from typing import Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.completion import complete_task
from shoal.cli.launching import launch_and_exit
from shoal.cli.options import (
    Address,
    Device,
    DryRun,
    FromStep,
    Host,
    InviteFor,
    JsonLines,
    LocalWorkers,
    Memory,
    Name,
    Overrides,
    Port,
    Relays,
    Resume,
    Runs,
    Serve,
    Steps,
    Threads,
    UploadLimit,
)
from shoal.launcher.spec import RUNS, FinetuneSource, LaunchSpec, ResourceOptions, placement_of

EXAMPLES = """\
\b
Examples:
  shoal finetune HuggingFaceTB/SmolLM2-135M-Instruct questions.jsonl
  shoal finetune HuggingFaceTB/SmolLM2-360M-Instruct chats.jsonl --host --memory "1 GB"
  shoal finetune HuggingFaceTB/SmolLM2-135M-Instruct notes.jsonl --host --private
  shoal finetune HuggingFaceTB/SmolLM2-360M-Instruct sums.jsonl --reward number
  shoal finetune distilbert/distilbert-base-uncased reviews.csv --epochs 1
  shoal finetune microsoft/resnet-50 photos --set optimizer.lr=1e-4
"""


@app.command(epilog=EXAMPLES, short_help="Fine-tune a published model on your data.")
def finetune(
    model: Annotated[
        str, typer.Argument(metavar="MODEL", help="A name on the Hugging Face Hub, or a model's or adapter's folder.")
    ],
    data: Annotated[
        list[str],
        typer.Argument(
            metavar="DATA...",
            help="Records, plain text, a folder of images per class, or a dataset on the Hub as"
            " OWNER/NAME[@REVISION][:CONFIGURATION][:SPLIT][:COUNT].",
        ),
    ],
    validation: Annotated[
        list[str] | None, typer.Option("--validation", help="Data to evaluate on (default: 5 % of DATA); repeatable.")
    ] = None,
    task: Annotated[
        str | None,
        typer.Option(
            "--task",
            help="What to learn; see `shoal list tasks` (default: from the model and the data).",
            autocompletion=complete_task,
        ),
    ] = None,
    rewards: Annotated[
        list[str] | None,
        typer.Option(
            "--reward",
            metavar="NAME[=WEIGHT]",
            help="Learn from a reward, with GRPO: exact, number, pattern, json or FILE.py:FUNCTION; repeatable.",
        ),
    ] = None,
    system: Annotated[
        str | None,
        typer.Option("--system", metavar="TEXT", help="The system prompt for training, and later for answering."),
    ] = None,
    epochs: Annotated[float | None, typer.Option("--epochs", help="Passes over the data (default: 1 to 3).")] = None,
    steps: Steps = None,
    overrides: Overrides = None,
    host: Host = False,
    private: Annotated[
        bool, typer.Option("--private", help="With --host: DATA stays here, and each member brings its own.")
    ] = False,
    relays: Relays = None,
    port: Port = None,
    address: Address = None,
    name: Name = None,
    invite_for: InviteFor = None,
    upload_limit: UploadLimit = None,
    serve: Serve = False,
    workers: LocalWorkers = None,
    memory: Memory = None,
    threads: Threads = None,
    device: Device = None,
    resume: Resume = False,
    from_step: FromStep = None,
    dry_run: DryRun = False,
    runs: Runs = RUNS,
    as_json: JsonLines = False,
) -> None:
    """Fine-tune MODEL on DATA. The task, sequence length, adapter, learning rate and number of steps are chosen from
    the model, the data and this machine. They are printed with a sample of what is learned, and written to a job file
    that `shoal train`, `shoal host` and `shoal data` accept.

    A language model gets LoRA adapters. To train all its weights instead, add --set model.adapt.name=none.

    Ctrl-C saves a checkpoint and stops; the same command with --resume continues.
    """
    source = FinetuneSource(
        model=model,
        data=tuple(data),
        validation=tuple(validation or ()),
        task=task,
        rewards=tuple(rewards or ()),
        system=system,
        epochs=epochs,
        private=private,
        dry_run=dry_run,
    )
    spec = LaunchSpec(
        source=source,
        placement=placement_of(
            host=host,
            relays=relays,
            port=port,
            address=address,
            name=name,
            invite_for=invite_for,
            upload_limit=upload_limit,
        ),
        resources=ResourceOptions(workers=workers, memory=memory, threads=threads, device=device),
        overrides=tuple(overrides or ()),
        steps=steps,
        resume=resume,
        from_step=from_step,
        serve=serve,
        runs=runs,
    )
    launch_and_exit(spec, as_json=as_json)
