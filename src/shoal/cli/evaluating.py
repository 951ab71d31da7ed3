"""``shoal evaluate``: compare the base model and the trained one on data with known answers, or on raw text."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.options import AsJson, AskedPeer, CheckpointStep, Stages, complete_run
from shoal.errors import UserError
from shoal.launcher.model_source import is_model, model_source
from shoal.utils.signals import unwinding_on_signals
from shoal.utils.system import command_line
from shoal.utils.terminal import echo
from shoal.utils.waiting import starting, waiting

EXAMPLES = """\
\b
Examples:
  shoal evaluate runs/job                      on the data that the run has held out
  shoal evaluate runs/job test.jsonl --limit 1000
  shoal evaluate runs/job book.txt             the loss and the bits per byte
  shoal evaluate openai-community/gpt2 book.txt
  shoal evaluate runs/job --tasks hellaswag,arc_easy
"""


@app.command(epilog=EXAMPLES, short_help="Score a run's model against its base model, or any model on a text.")
def evaluate(
    run: Annotated[
        str,
        typer.Argument(
            help="A run's folder, or runs/JOB for the job's newest run; or a model's folder or name on the Hub.",
            autocompletion=complete_run,
        ),
    ],
    data: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[DATA...]",
            help="Texts, or files or a Hub dataset like the training data (default: what was held out).",
        ),
    ] = None,
    tasks: Annotated[
        str | None,
        typer.Option(
            "--tasks",
            metavar="NAMES",
            help="Instead of DATA: tasks of lm-evaluation-harness or their YAML files, with commas (needs the eval"
            " extra).",
        ),
    ] = None,
    limit: Annotated[
        int | None,
        typer.Option(
            "--limit",
            min=1,
            help="The most samples, chosen at random (default: 200; 2,000 to classify; about 1 MB of text)."
            " Of each task, the first ones (default: all).",
        ),
    ] = None,
    max_tokens: Annotated[
        int | None,
        typer.Option("--max-tokens", min=1, help="The longest answer (default: as in chat, or what the data needs)."),
    ] = None,
    text_only: Annotated[
        bool, typer.Option("--text-only", help="Leave out the images, audio and video in DATA, instead of refusing it.")
    ] = False,
    sequence: Annotated[
        int | None,
        typer.Option("--sequence", min=1, help="Tokens per window of a text in DATA (default: as in training)."),
    ] = None,
    stages: Stages = None,
    step: CheckpointStep = None,
    peer: AskedPeer = None,
    as_json: AsJson = False,
) -> None:
    """Score the base model and the trained one, with confidence intervals, and write each prediction to a file.

    The base model is the one with which the run has started. A generator's most likely answers are scored by exact
    match, tool calls, final number, valid and equal JSON, token F1 and the run's rewards. A classifier gets its
    accuracy, macro F1 and confusion matrix. `shoal report` then shows the scores and some answers.

    Raw text gets the loss and the bits per byte, which can be compared between models with different tokenizers.
    """
    if is_model(run):
        of_runs = {"--max-tokens": max_tokens, "--stages": stages, "--step": step, "--peer": peer}
        _refuse(of_runs, "it applies only to a run")
    if tasks is not None:
        of_data = {"DATA": data, "--max-tokens": max_tokens, "--sequence": sequence, "--stages": stages}
        _refuse(of_data | {"--text-only": text_only or None}, "it does not apply to --tasks")
        _score_tasks(run, tasks, step=step, peer=peer, limit=limit, as_json=as_json)
        return
    if is_model(run):
        with starting(silent=as_json):
            from shoal.evaluation.published import evaluate_model

        with waiting("reading the data", silent=as_json) as tell:
            evaluation = evaluate_model(run, data or (), tell, limit=limit, sequence=sequence)
        echo(json.dumps(evaluation.to_json()) if as_json else "\n".join(evaluation.lines()).rstrip())
        return
    with model_source(Path(run), step=step, peer=peer, stages=stages, silent=as_json) as source:
        from shoal.evaluation.runs import evaluate_run

        with waiting("reading the data", silent=as_json) as tell:
            result = evaluate_run(
                source, data or (), tell, limit=limit, max_tokens=max_tokens, text_only=text_only, sequence=sequence
            )
    if as_json:
        echo(json.dumps(result.to_json()))
        return
    lines = result.evaluation.lines()
    if result.predictions is not None:
        report = command_line(["shoal", "report", str(source.prepared.folder.root)])
        lines.append(f"wrote {result.predictions}; to see some side by side: {report}")
    echo("\n".join(lines).rstrip())


def _refuse(options: Mapping[str, object], problem: str) -> None:
    if given := [option for option, value in options.items() if value is not None]:
        raise UserError(problem, key=given[0], hint="leave it out")


def _score_tasks(run: str, names: str, *, step: int | None, peer: str | None, limit: int | None, as_json: bool) -> None:
    with starting(silent=as_json):
        from shoal.analysis.report.measured import run_folder
        from shoal.evaluation import harness, published

    tasks = harness.tasks_in(names)
    with unwinding_on_signals():
        if is_model(run):
            scores = published.score_model(run, tasks, limit=limit, silent=as_json)
        else:
            scores = harness.score_run(run_folder(Path(run)), tasks, step=step, peer=peer, limit=limit, silent=as_json)
    echo(json.dumps(scores.to_json()) if as_json else "\n".join(scores.table().lines()))
