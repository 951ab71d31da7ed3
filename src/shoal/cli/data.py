"""``shoal data``: what a job makes of its data, with rendered samples."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.completion import complete_toml
from shoal.cli.options import AsJson, Overrides
from shoal.errors import Notice, UserError
from shoal.utils.system import command_line
from shoal.utils.terminal import echo
from shoal.utils.text import plural, to_json
from shoal.utils.waiting import starting, waiting

if TYPE_CHECKING:
    from shoal.job import Job

EXAMPLES = """\
\b
Examples:
  shoal data job.toml
  shoal data job.toml --held-out --count 10
  shoal data HuggingFaceTB/SmolLM2-135M-Instruct questions.jsonl
  shoal data HuggingFaceTB/SmolLM2-135M-Instruct openai/gsm8k:main:100
"""


@app.command(short_help="Show what a job or a model makes of its data.", epilog=EXAMPLES)
def data(
    job: Annotated[
        Path, typer.Argument(metavar="JOB", help="The job file, or with DATA a model.", autocompletion=complete_toml)
    ],
    files: Annotated[
        list[str] | None, typer.Argument(metavar="[DATA]...", help="Data to read as `shoal finetune` would.")
    ] = None,
    count: Annotated[int, typer.Option("--count", "-n", min=0, max=10_000, help="Number of samples to show.")] = 3,
    held_out: Annotated[bool, typer.Option("--held-out", help="Show held-out samples.")] = False,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Show which fields and records a job uses, truncates and drops, its classes, and samples with the learned tokens
    marked. Given a model and data instead of a job, show what `shoal finetune` would train on.
    """
    with starting(silent=as_json):
        from shoal.analysis.report import samples
        from shoal.core import loading
        from shoal.core.checks import with_checked_model
        from shoal.core.loading import with_steps
        from shoal.data.accounting import accounting_of
        from shoal.job import published
        from shoal.preparation.checked_plans import located

    with waiting("reading the model's configuration", silent=as_json):
        loaded = _job(job, files or [], overrides or [])
    loaded = located(loaded, partial(published.pinned, loaded, weights=False))
    with waiting("reading the data", silent=as_json), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "data: ", Notice)  # the report has them all
        loaded = located(loaded, partial(with_checked_model, loaded))  # it may pad records instead of packing them
        corpus = located(loaded, partial(loading.load_corpus, loaded))
        steps = located(loaded, partial(with_steps, loaded)).run.steps
    accounting = accounting_of(corpus)
    examples = samples.examples_of(corpus, count, held_out=held_out)
    classes = samples.class_counts(corpus)
    endless = getattr(corpus.train, "in_order", False)
    sizes = {"training": None if endless else len(corpus.train), "held_out": len(corpus.held_out)}
    epochs = None if endless else steps * loaded.batch.size / len(corpus.train)
    if as_json:
        report = {"data": accounting and accounting.to_json(lengths=False), "sizes": sizes, "steps": steps}
        report |= {"epochs": epochs, "classes": samples.classes_json(classes)}
        echo(to_json({**report, "samples": [samples.example_json(each) for each in examples]}))
        return
    length = f" of {corpus.tokens_per_sample:,} tokens" if corpus.tokens_per_sample > 1 else ""
    training = "an endless stream of samples" if endless else plural(len(corpus.train), "training sample")
    passes = "" if epochs is None else f", which is {epochs:,.2f} epochs"
    rows = [
        *(accounting.rows() if accounting else ()),
        ("samples", f"{training}{length}, {len(corpus.held_out):,} held out"),
        ("run", f"{plural(steps, 'step')} of {plural(loaded.batch.size, 'sample')}{passes}"),
    ]
    if classes:
        rows.insert(-2, ("classes", samples.classes_text(classes)))
    console = samples.plain_console()
    for label, text in rows:
        console.print(f"{label:<12}{text}")
    samples.show_examples(examples, console)


def _job(first: Path, files: Sequence[str], overrides: Sequence[str]) -> Job:
    """The job in the file `first`, or the one that ``shoal finetune`` chooses. Its model may also be named last."""
    from shoal import job as jobs
    from shoal.data import formats
    from shoal.preparation import finetuning

    model = str(first)
    if first.is_file() and (formats.reader(first) or first.suffix.lower() in (".txt", ".md")):
        if not files:
            hint = f"name a model too: {command_line(['shoal', 'data', 'MODEL', str(first)])}"
            raise UserError("this is data, not a job file", file=str(first), hint=hint)
        model = files[-1]
        files = [str(first), *files[:-1]]
    if not files:
        return jobs.load(first, overrides)
    return finetuning.chosen_job(finetuning.choose(model, files, overrides))
