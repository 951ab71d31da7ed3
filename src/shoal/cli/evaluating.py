"""``shoal evaluate``: compare the base model and the trained one on data with known answers."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from shoal.cli.options import AsJson, AskedPeer, CheckpointStep, RunOrRuns, Stages
from shoal.launcher.model_source import model_source
from shoal.utils.system import command_line
from shoal.utils.terminal import echo
from shoal.utils.waiting import waiting

EXAMPLES = """\
\b
Examples:
  shoal evaluate runs/job                      on the data that the run has held out
  shoal evaluate runs/job test.jsonl --limit 1000
"""


def add_to(app: typer.Typer) -> None:
    app.command(epilog=EXAMPLES, short_help="Score a run's model against its base model.")(evaluate)


def evaluate(
    run: RunOrRuns,
    data: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[DATA...]", help="Files or a Hub dataset like the training data (default: what was held out)."
        ),
    ] = None,
    limit: Annotated[
        int | None,
        typer.Option("--limit", min=1, help="The most samples, chosen at random (default: 200; 2,000 to classify)."),
    ] = None,
    max_tokens: Annotated[
        int | None,
        typer.Option("--max-tokens", min=1, help="The longest answer (default: as in chat, or what the data needs)."),
    ] = None,
    text_only: Annotated[
        bool, typer.Option("--text-only", help="Leave out the images, audio and video in DATA, instead of refusing it.")
    ] = False,
    stages: Stages = None,
    step: CheckpointStep = None,
    peer: AskedPeer = None,
    as_json: AsJson = False,
) -> None:
    """Score the base model and the trained one, with confidence intervals, and write each prediction to a file.

    The base model is the one with which the run has started. A generator's most likely answers are scored by exact
    match, tool calls, final number, valid and equal JSON, token F1 and the run's rewards. A classifier gets its
    accuracy, macro F1 and confusion matrix. `shoal report` then shows the scores and some answers.
    """
    with model_source(run, step=step, peer=peer, stages=stages, silent=as_json) as source:
        from shoal.analysis.evaluation.runs import evaluate_run

        with waiting("reading the data", silent=as_json) as tell:
            result = evaluate_run(source, data or (), tell, limit=limit, max_tokens=max_tokens, text_only=text_only)
    if as_json:
        echo(json.dumps(result.to_json()))
        return
    report = command_line(["shoal", "report", str(source.prepared.folder.root)])
    echo("\n".join([*result.lines(), f"wrote {result.predictions}; to see some side by side: {report}"]))
