"""The ``[data]`` table of a job file."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import Field, model_validator

from shoal.job.tables import ATTRIBUTE, Table
from shoal.utils import schema
from shoal.utils.units import Share, WrongValueError


class Data(Table):
    """What it is trained on."""

    source: str = Field(
        default="stdlib",
        description='"stdlib" (the source code of Python itself), "files" of text, "records" (JSON Lines, CSV, Parquet,'
        ' a datasets folder), "tokens" (a file that Shoal made of them), or your own package.module:callable.',
    )
    files: list[str] = Field(
        default_factory=list,
        examples=[["corpus/*.txt"]],
        description='Paths, folders or globs, for source = "files" and "records"; relative to the job\'s folder.',
    )
    encoding: str | None = Field(
        default=None,
        min_length=1,
        examples=["cp1252"],
        description="Of files that are no UTF-8 and do not say what they are, by Python's name of it"
        ' ("cp1252": Windows in Western Europe); "bytes" takes every file as it is, text or not.',
    )
    tokenizer: str = Field(
        default="bytes",
        min_length=1,
        examples=["bytes"],
        description='"bytes" (256 tokens), or the path of a tokenizer.json, or of a folder with one and its'
        " special tokens, or a name on the Hugging Face Hub (needs shoal[hf]). Default: that of model.pretrained,"
        " else bytes.",
    )
    sequence: int = Field(
        default=128,
        ge=2,
        description="Tokens per sample. Lower it if memory runs out; raise it if the model forgets context.",
    )
    held_out: Share = Field(
        default=0.05, ge=0, lt=1, description='Share of the data kept for evaluation, never trained on: "5 %" or 0.05.'
    )
    fields: list[str] | None = Field(
        default=None,
        min_length=1,
        examples=[["question", "answer"]],
        description='For source = "records": the field with the text or the messages, or those of questions and, last,'
        " the answer (default: found by their names).",
    )
    template: Literal["plain", "none"] | None = Field(
        default=None,
        examples=["plain"],
        description='For source = "records": how a conversation becomes text. "plain": turns below their roles; "none":'
        " texts one behind the other (default: the tokenizer's chat template, else plain).",
    )
    pack: bool = Field(
        default=True,
        description="Whether short records share a window, without attention from one to another. Switch it off for"
        " models that take no position_ids: each is padded then.",
    )
    collate: str | None = Field(
        default=None,
        pattern=ATTRIBUTE,
        examples=["my_module:collate"],
        description="For your own source of a torch Dataset: what makes a tuple of tensors of a list of samples, as"
        " package.module:callable (default: as a DataLoader does).",
    )
    args: dict[str, Any] = Field(default_factory=dict, description="Keyword arguments of your own source.")

    @model_validator(mode="after")
    def _files_fit_source(self) -> Data:
        of_files = ("files", "records", "tokens")
        if self.source in of_files and not self.files:
            raise WrongValueError("no files", 'write e.g. files = ["corpus/*.txt"]', key="files")
        if self.source not in of_files and self.files:
            raise WrongValueError(
                f'only used with source = "files", but source is "{self.source}"', 'write source = "files"', key="files"
            )
        if self.source not in ("stdlib", *of_files) and ":" not in self.source:
            hint = schema.nearest(self.source, ["stdlib", *of_files, "package.module:callable"])
            raise WrongValueError("no such source", hint, key="source")
        return self
