"""Samples of a corpus with their learned text marked, and a classifier's classes with their counts."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from rich.text import Text

from shoal.core import loading
from shoal.data.accounting import escaped
from shoal.data.corpus import Corpus, Example
from shoal.errors import Notice
from shoal.job import Job
from shoal.utils.console import Console

OPENS = "⟦"
CLOSES = "⟧"
"""Enclose what is learned, so that it shows without colour. `_ASCII` replaces them where the terminal lacks them."""
_ASCII = ("[[", "]]")
_LEARNED = "bold green"
SHOWN_CLASSES = 20
PREVIEW_CHARACTERS = 300
PREVIEW_PARTS = 4
"""A preview has the first parts of a sample, each with this many characters from its two ends."""

ClassCounts = dict[str, tuple[int, int]]
"""Class → its numbers of training and of held-out samples."""


@dataclass(frozen=True, slots=True)
class Preview:
    """What a job is about to learn: its first sample, shortened, and its classes."""

    examples: Sequence[Example]
    classes: ClassCounts

    @classmethod
    def of(cls, job: Job) -> Preview:
        with warnings.catch_warnings(action="ignore", category=Notice):  # the run shows them
            corpus = loading.load_corpus(job)
        return cls([_shortened(example) for example in examples_of(corpus, 1, held_out=False)], class_counts(corpus))

    def to_json(self) -> dict[str, Any]:
        return {"samples": [example_json(example) for example in self.examples], "classes": classes_json(self.classes)}

    def show(self) -> None:
        console = plain_console()
        show_examples(self.examples, console)
        console.print()
        if self.classes:
            console.print(f"classes: {classes_text(self.classes)}\n")


def plain_console() -> Console:
    return Console(soft_wrap=True)


def show_examples(examples: Sequence[Example], console: Console) -> None:
    marks = (OPENS, CLOSES) if console.encoding.startswith("utf") else _ASCII
    if any(learned for example in examples for parts in example.texts.values() for _, learned in parts):
        console.print(f"\nWhat is learned stands between {marks[0]} and {marks[1]}.")
    for example in examples:
        console.print(_rendered(example, marks))


def class_counts(corpus: Corpus) -> ClassCounts:
    """Empty unless the corpus counts its classes."""
    count: Any = getattr(corpus, "class_counts", dict)
    return count()


def classes_text(classes: ClassCounts) -> str:
    """The classes with their numbers of samples. Of many, the largest and the smallest, where mistakes show."""
    ranked = sorted(classes, key=lambda name: -sum(classes[name]))
    texts = [f'"{escaped(name)}" {sum(classes[name]):,}' for name in ranked]
    if len(texts) > SHOWN_CLASSES:
        half = SHOWN_CLASSES // 2
        texts[half:-half] = [f"{len(texts) - SHOWN_CLASSES:,} more"]
    return ", ".join(texts)


def classes_json(classes: ClassCounts) -> dict[str, dict[str, int]]:
    return {name: {"training": training, "held_out": held_out} for name, (training, held_out) in classes.items()}


def _shortened(example: Example) -> Example:
    texts = {}
    for label, parts in example.texts.items():
        texts[label] = [(_ends_of(text), learned) for text, learned in parts[:PREVIEW_PARTS]]
        if any(text.strip() for text, _ in parts[PREVIEW_PARTS:]):
            texts[label].append((" ...", False))
    return replace(example, texts=texts)


def _ends_of(text: str) -> str:
    half = PREVIEW_CHARACTERS // 2
    return text if len(text) <= PREVIEW_CHARACTERS else f"{text[:half]} ... {text[-half:]}"


def examples_of(corpus: Corpus, count: int, *, held_out: bool) -> Sequence[Example]:
    """The corpus's own examples, or else the types and shapes of the samples' tensors."""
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


def example_json(example: Example) -> dict[str, Any]:
    texts = {
        label or "text": [{"text": text, "learned": learned} for text, learned in parts if text]
        for label, parts in example.texts.items()
    }
    return {"title": example.title, "remark": example.remark, "texts": texts}
