"""``shoal finetune``: from a model and its data to a trained run, without writing a job file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import typer

from shoal.cli import joining, training
from shoal.cli.completion import complete_task
from shoal.cli.options import Overrides, function_name, memory_limit
from shoal.cli.waiting import starting, waiting
from shoal.errors import UserError
from shoal.utils import limits, toml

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


def add_to(app: typer.Typer) -> None:
    app.command(epilog=EXAMPLES, short_help="Fine-tune a published model on your data.")(finetune)


def finetune(
    model: Annotated[
        str, typer.Argument(metavar="MODEL", help="A name on the Hugging Face Hub, or a model's or adapter's folder.")
    ],
    data: Annotated[
        list[str], typer.Argument(metavar="DATA...", help="Records, plain text, or a folder of images per class.")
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
    steps: training.Steps = None,
    overrides: Overrides = None,
    host: Annotated[bool, typer.Option("--host", help="Print an invitation with which other machines join.")] = False,
    private: Annotated[
        bool, typer.Option("--private", help="With --host: DATA stays here, and each member brings its own.")
    ] = False,
    relays: joining.Relays = None,
    port: joining.Port = None,
    address: joining.Address = None,
    name: joining.Name = None,
    memory: training.Memory = None,
    workers: Annotated[
        int | None,
        typer.Option("--workers", min=1, max=limits.PROCESSES, help="Workers here (default: one per GPU, or 1)."),
    ] = None,
    resume: training.Resume = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Write the job file, but do not train.")] = False,
    runs: training.Runs = Path("runs"),
    as_json: training.AsJson = False,
) -> None:
    """Fine-tune MODEL on DATA. The task, sequence length, adapter, learning rate and number of steps are chosen from
    the model, the data and this machine. They are printed with a sample of what is learned, and written to a job file
    that `shoal train`, `shoal host` and `shoal data` accept.

    Ctrl-C saves a checkpoint and stops; the same command with --resume continues.
    """
    hosting: dict[str, Any] = {"port": port, "address": address, "name": name}
    for flag, value in {"relay": relays, "private": private, **hosting}.items():
        if value and not host:
            raise UserError("only used when other machines join", key=f"--{flag}", hint="add --host")
    memory_bytes = memory_limit(memory)
    from shoal.runtime.launch.forkserver import ForkServer, pretrained_modules

    given = {"data.validation": validation, "model.task": task, "run.epochs": epochs, "run.steps": steps}
    given["data.system"] = system
    given |= _reward_settings(rewards or ())
    local = {"memory": memory, "workers": workers, "runs": None if runs == Path("runs") else runs}
    flags = [f"{key}={toml.inline(value)}" for key, value in given.items() if value is not None]
    with ForkServer.started_early(starting(silent=as_json), pretrained_modules()), ExitStack() as stack:
        with starting(silent=as_json):
            from shoal.analysis.report.progress import json_line
            from shoal.analysis.report.samples import Preview
            from shoal.core import resolution
            from shoal.runtime.launch.preparation import finetuning, job_writing

        stack.enter_context(resolution.resolving())  # planning uses the corpus and the skeleton of the choices
        with waiting("reading the data and the model's configuration", silent=as_json):
            settings = finetuning.choose(
                model,
                data,
                [*flags, *(overrides or ())],
                pooled=host and not private,
                private=private,
                workers=workers,
                memory_bytes=memory_bytes,
                resumed_in=runs if resume else None,
                options=_words({"host": host, "private": private, "relay": relays, **hosting, **local}),
            )
            preview = Preview.of(finetuning.chosen_job(settings))
        file = job_writing.write_job(settings)
        if as_json:
            job = {"kind": "job", "file": str(file), "settings": [asdict(setting) for setting in settings]}
            json_line(job | preview.to_json())
        else:
            typer.echo("\n".join(job_writing.describe(settings, file)))
            preview.show()
        if dry_run:
            return
        common: dict[str, Any] = {"resume": resume, "memory": memory, "runs": runs, "as_json": as_json}
        if host:
            joining.host(file, workers=workers, relays=relays, **common, **hosting)
        else:
            workers = workers or finetuning.default_workers(settings)
            training.train(file, workers=workers, **common)


def _reward_settings(rewards: Sequence[str]) -> dict[str, Any]:
    names = []
    weights = []
    for reward in rewards:
        name, has_weight, weight = reward.partition("=")
        names.append(function_name(name))
        try:
            weights.append(float(weight) if has_weight else 1.0)
        except ValueError:
            raise UserError("its weight is no number", key="--reward", value=reward, hint=f"write {name}=0.5") from None
    return {"grpo.rewards": names or None, "grpo.weights": weights if {*weights} - {1.0} else None}


def _words(options: Mapping[str, Any]) -> list[str]:
    """The options that were given, as they are typed."""
    words = []
    for name, value in options.items():
        if value is True:
            words.append(f"--{name}")
        elif value:
            for each in value if isinstance(value, list) else [value]:
                words += [f"--{name}", str(each)]
    return words
