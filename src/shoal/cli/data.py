"""``shoal data``: what a job makes of its data, with rendered samples."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal.cli.options import AsJson, JobFile, Overrides
from shoal.cli.waiting import starting, waiting
from shoal.errors import Notice
from shoal.utils.text import plural, to_json

if TYPE_CHECKING:
    from rich.text import Text

    from shoal.data.corpus import Corpus, Example

OPENS, CLOSES = "⟦", "⟧"
"""Enclose what is learned, so that it shows without colour. `_ASCII` replaces them where the terminal lacks them."""
_ASCII = ("[[", "]]")
_LEARNED = "bold green"


def add_to(app: typer.Typer) -> None:
    examples = "\b\nExamples:\n  shoal data job.toml\n  shoal data job.toml --held-out --count 10"
    app.command(short_help="Show what a job makes of its data.", epilog=examples)(data)


def data(
    job: JobFile,
    count: Annotated[int, typer.Option("--count", "-n", min=0, max=10_000, help="Number of samples to show.")] = 3,
    held_out: Annotated[bool, typer.Option("--held-out", help="Show held-out samples.")] = False,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Show which fields and records a job uses, truncates and drops, and samples with the learned tokens marked."""
    with starting(silent=as_json):
        from rich.console import Console

        from shoal import job as jobs
        from shoal.core import loading
        from shoal.core.checks import with_checked_model
        from shoal.core.loading import with_steps
        from shoal.data.accounting import accounting_of
        from shoal.job import published
        from shoal.runtime.launch.preparation.prepare import located

    loaded = jobs.load(job, overrides or ())
    loaded = located(loaded, partial(published.pinned, loaded, weights=False))
    with waiting("reading the data", silent=as_json), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "data: ", Notice)  # the report has them all
        loaded = located(loaded, partial(with_checked_model, loaded))  # it may pad records instead of packing them
        corpus = located(loaded, partial(loading.load_corpus, loaded))
        steps = located(loaded, partial(with_steps, loaded)).run.steps
    accounting, examples = accounting_of(corpus), _examples(corpus, count, held_out=held_out)
    endless = getattr(corpus.train, "in_order", False)
    sizes = {"training": None if endless else len(corpus.train), "held_out": len(corpus.held_out)}
    epochs = None if endless else steps * loaded.batch.size / len(corpus.train)
    if as_json:
        report = {"data": accounting and accounting.to_json(lengths=False), "sizes": sizes, "steps": steps}
        typer.echo(to_json({**report, "epochs": epochs, "samples": [_as_json(each) for each in examples]}))
        return
    length = f" of {corpus.tokens_per_sample:,} tokens" if corpus.tokens_per_sample > 1 else ""
    training = "an endless stream of samples" if endless else plural(len(corpus.train), "training sample")
    passes = "" if epochs is None else f", which is {epochs:,.2f} epochs"
    rows = [
        *(accounting.rows() if accounting else ()),
        ("samples", f"{training}{length}, {len(corpus.held_out):,} held out"),
        ("run", f"{plural(steps, 'step')} of {plural(loaded.batch.size, 'sample')}{passes}"),
    ]
    console = Console(markup=False, highlight=False, emoji=False, soft_wrap=True)
    marks = (OPENS, CLOSES) if console.encoding.startswith("utf") else _ASCII
    for label, text in rows:
        console.print(f"{label:<12}{text}")
    if any(learned for example in examples for parts in example.texts.values() for _, learned in parts):
        console.print(f"\nWhat is learned stands between {marks[0]} and {marks[1]}.")
    for example in examples:
        console.print(_rendered(example, marks))


def _examples(corpus: Corpus, count: int, *, held_out: bool) -> Sequence[Example]:
    """The corpus's own examples, or else the types and shapes of the samples' tensors."""
    from shoal.data.corpus import Example

    if callable(own := getattr(corpus, "examples", None)):
        return own(count, held_out=held_out)  # pyright: ignore[reportReturnType]
    dataset, made = corpus.held_out if held_out else corpus.train, list[Example]()
    for index in range(min(count, len(dataset))):
        texts = {
            f"tensor {number}": [(f"{str(tensor.dtype).removeprefix('torch.')} {list(tensor.shape[1:])}", False)]
            for number, tensor in enumerate(dataset.batch([index]), 1)
        }
        made.append(Example(title=f"sample {index + 1}", texts=texts))
    return made


def _rendered(example: Example, marks: tuple[str, str]) -> Text:
    """Every line of the user's text is quoted, so that it cannot pass for a line of the report."""
    from rich.text import Text

    from shoal.data.accounting import escaped

    made = Text("\n").append(escaped(example.title), "bold")
    made.append(f" ({escaped(example.remark)})" if example.remark else "", "dim")
    for label, parts in example.texts.items():
        made.append(f"\n  {escaped(label)}" if label else "").append("\n  | ", "dim")
        for place, (text, learned) in enumerate(parts, 1):
            style = _LEARNED if learned else ""
            literal = text.replace(OPENS, "\\u27e6").replace(CLOSES, "\\u27e7")
            body = literal.rstrip("\n") if learned else literal
            lines = [escaped(line) for line in body.split("\n")]
            if learned and text:  # line breaks that end it are spelled out, to keep the closing mark on its line
                lines[0] = marks[0] + lines[0]
                lines[-1] += "\\n" * (len(literal) - len(body)) + marks[1]
            for number, line in enumerate(lines):
                made.append("\n  | " if number else "", "dim").append(line, style)
            if body != literal and place < len(parts):
                made.append("\n  | ", "dim")
    return made


def _as_json(example: Example) -> dict[str, Any]:
    texts = {
        label or "text": [{"text": text, "learned": learned} for text, learned in parts if text]
        for label, parts in example.texts.items()
    }
    return {"title": example.title, "remark": example.remark, "texts": texts}
