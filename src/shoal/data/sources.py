"""The values of ``data.source``: the standard library, text files, records, a token file, or a custom callable."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torch.utils.data import default_collate

from shoal.data import formats, samples, stdlib, text
from shoal.data.chat import load_template
from shoal.data.corpus import Corpus
from shoal.data.packing import Packed
from shoal.data.records import load_records
from shoal.data.tokenizer import load_tokenizer
from shoal.errors import Notice, UserError
from shoal.utils.imports import call, resolve


def load(
    *,
    source: str,
    files: Sequence[str],
    tokenizer: str,
    sequence: int,
    held_out: float,
    args: Mapping[str, Any],
    base: Path,
    encoding: str | None = None,
    collate: str | None = None,
    fields: Sequence[str] | None = None,
    template: str | None = None,
    pack: bool = True,
) -> Corpus:
    """Load the corpus that a job's ``[data]`` table describes. Paths are relative to `base`, the job's folder.

    Args:
        source: ``"stdlib"``, ``"files"``, ``"records"``, ``"tokens"``, or ``package.module:callable``, which is called
            with `args` and returns a `Corpus`, a torch dataset, or a pair of datasets (see `shoal.data.samples`). It
            also gets those of `files`, `tokenizer`, `sequence`, `held_out`, `base` and `encoding` that it has a
            parameter for and `args` does not set.
        files: paths and globs, for ``"files"`` and ``"records"``; the path of one token file, for ``"tokens"``.
        tokenizer: ``"bytes"`` or the path of a ``tokenizer.json``.
        sequence: tokens per window.
        held_out: share of the text that is held out.
        encoding: the fallback for files that declare none; ``"bytes"`` reads all files raw.
        collate: ``package.module:callable`` that collates a dataset's samples; None uses torch's default.
        fields, template, pack: for ``"records"``; see `shoal.data.records`.

    Warns:
        Notice: files were skipped or have invalid characters, or conversations were truncated.

    Raises:
        UserError: the source, a file or the tokenizer cannot be used, or there is too little text.
    """
    for key, value in (("fields", fields), ("template", template)):
        if value is not None and source != "records":
            raise UserError("applies only to records", key=f"data.{key}", value=value, hint='write source = "records"')
    if source not in ("stdlib", "files", "records", "tokens"):
        given = {"files": files, "tokenizer": tokenizer, "sequence": sequence, "held_out": held_out, "base": base}
        corpus = _call_custom(source, args, given | ({} if encoding is None else {"encoding": encoding}), base)
        if not hasattr(corpus, "train") and samples.is_dataset(corpus):
            joined = default_collate if collate is None else resolve(collate, key="data.collate", base=base)
            return samples.Samples(corpus, held_out=held_out, collate=joined)
        if collate is None:
            return _checked(corpus, source)
    if collate is not None:
        hint = "leave it out, or let data.source return a torch.utils.data.Dataset"
        raise UserError("there is no dataset to collate", key="data.collate", value=collate, hint=hint)
    if args:
        raise UserError(
            f"source {source!r} takes no arguments", key="data.args", value=dict(args), hint="leave them out"
        )
    if source == "stdlib" and files:
        raise UserError(
            'source "stdlib" takes no files', key="data.files", value=list(files), hint='write source = "files"'
        )
    if source not in ("files", "records") and encoding is not None:
        whose = "the standard library's encoding is known" if source == "stdlib" else "token files have no encoding"
        raise UserError(whose, key="data.encoding", value=encoding, hint="leave it out")
    if source == "tokens":
        if len(files) != 1:
            raise UserError("exactly one token file is needed", key="data.files", value=list(files), hint="name one")
        reader = load_tokenizer(tokenizer, base)
        return text.load_tokens(base / files[0], tokenizer=reader, sequence=sequence, pack=pack)
    paths = stdlib.sources() if source == "stdlib" else text.find_files(files, base)
    how: dict[str, Any] = {"tokenizer": load_tokenizer(tokenizer, base), "sequence": sequence, "held_out": held_out}
    if source == "records":
        turned = load_template(template, how["tokenizer"], None if tokenizer == "bytes" else base / tokenizer)
        corpus = load_records(paths, **how, encoding=encoding, template=turned, fields=fields, pack=pack)
    else:
        if all(formats.reader(path) for path in paths):
            hint = '; use source = "records" to parse the records'
            warnings.warn(_named(paths, "read as plain text, including field names", base) + hint, Notice, stacklevel=2)
        corpus = text.load_text(paths, **how, encoding=encoding)
    none = "skipped (not records)" if source == "records" else "skipped (not text)"
    for places, what in ((corpus.no_text, none), (corpus.damaged, "UTF-8 with damaged characters")):
        if places:
            warnings.warn(_named([paths[place] for place in places], what, base), Notice, stacklevel=2)
    if isinstance(corpus.train, Packed) and corpus.train.cut:
        problem = f"{corpus.train.cut} of {corpus.train.samples} conversations are longer than {sequence} tokens"
        left_out = f", {corpus.train.unlearned} of them before an answer begins" if corpus.train.unlearned else ""
        hint = "raise it if there is memory for more"
        warnings.warn(f"data.sequence: {problem} and were truncated{left_out}; {hint}", Notice, stacklevel=2)
    return corpus


def _named(paths: Sequence[Path], what: str, base: Path) -> str:
    """A one-line notice about any number of files."""
    root = base.resolve()
    names = [str(path.relative_to(root) if path.is_relative_to(root) else path) for path in paths[:3]]
    if len(paths) == 1:
        return f"data.files: {names[0]} is {what}"
    more = f" and {len(paths) - len(names)} more" if len(paths) > len(names) else ""
    return f"data.files: {len(paths)} files are {what}: {', '.join(names)}{more}"


def _call_custom(source: str, args: Mapping[str, Any], given: Mapping[str, Any], base: Path) -> Any:
    """Call a custom source."""
    if ":" not in source:
        raise UserError(
            "no such source",
            key="data.source",
            value=source,
            hint='write "stdlib", "files", "records", "tokens" or package.module:callable',
        )
    return call(resolve(source, key="data.source", base=base), args, key="data.args", context=given)


def _checked(corpus: Any, source: str) -> Corpus:
    """Check that `corpus` implements `Corpus`, and return it."""
    missing = [
        name for name in ("train", "held_out", "tokens_per_sample", "vocab", "digest") if not hasattr(corpus, name)
    ]
    missing += [
        f"{part}.{name}"
        for part in ("train", "held_out")
        if part not in missing
        for name in ("__len__", "batch")
        if not hasattr(getattr(corpus, part), name)
    ]
    if getattr(corpus, "vocab", None) is not None:
        missing += [name for name in ("encode", "decode") if not hasattr(corpus, name)]
    if not hasattr(corpus, "baselines"):
        missing.append("baselines")
    if missing:
        raise UserError(
            f"it returned a {type(corpus).__name__} without {', '.join(missing)}",
            key="data.source",
            value=source,
            hint="return a shoal.data.Corpus, or a torch.utils.data.Dataset",
        )
    return corpus
