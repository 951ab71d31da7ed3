"""Decides whether several DATA are the sources of a mixture, and says how often a run reads each."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from shoal.data.hub_datasets import names as dataset_names
from shoal.data.listing import is_content
from shoal.data.shards import Index, Mixture
from shoal.data.shards.sources import BY_SIZE
from shoal.data.splits import find_files, split_of
from shoal.data.token_arrays import is_index
from shoal.errors import Notice, UserError
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining.scaling import MOST_PASSES
from shoal.utils import limits
from shoal.utils.text import Table, count, plural

MOST_BY_SIZE = 8
"""More DATA without shares are probably the files of one corpus, from a pattern that the shell has expanded."""
SMALLEST_SHARE = 1e-6
ROUNDING = 1.01
"""Whole steps and windows may exceed a number of passes by this factor."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """A source's `share` of a run's tokens, and the `passes` over its own `tokens` in this run and before it."""

    name: str = "the corpus"
    share: float = 1.0
    tokens: int
    passes: float
    passes_before: float = 0.0

    @property
    def is_repeated(self) -> bool:
        return self.passes + self.passes_before > ROUNDING

    @property
    def may_overfit(self) -> bool:
        return self.passes + self.passes_before > ROUNDING * MOST_PASSES


def shares_of(text: str, data: Sequence[str]) -> list[float]:
    """The value of ``data.shares`` for that of ``--shares``.

    Raises:
        UserError: it is not one positive number for each DATA.
    """
    example = f"write e.g. {','.join(['9', *'1' * (len(data) - 1)][: limits.SOURCES])}"
    try:
        shares = [float(word.strip().removesuffix("%")) for word in text.split(",")]
    except ValueError:
        raise UserError("these are not numbers with commas", key="--shares", value=text, hint=example) from None
    if len(shares) != len(data):
        problem = f"it has {plural(len(shares), 'share')} for {len(data):,} DATA"
        raise UserError(problem, key="--shares", value=text, hint="give one for each, and put a pattern in quotes")
    if not all(0 < SMALLEST_SHARE * sum(shares) < share for share in shares):
        raise UserError("each must be above a millionth of their sum", key="--shares", value=text, hint=example)
    return [int(share) if share.is_integer() else share for share in shares]


def choose_sources(draft: Draft) -> None:
    """Make a few DATA the sources of a mixture, unless they belong together."""
    job = draft.any_job()
    entries = job.data.files
    is_open = not draft.has("data.shares", "data.validation") and job.data.source != "files"
    if is_open and 1 < len(entries) <= MOST_BY_SIZE and len({*entries}) == len(entries):
        local = [entry for entry in entries if dataset_names.parse(entry) is None]
        if not _belong_together(local, job.base):
            draft.default("data.shares", BY_SIZE, "each DATA counts by its size, unless you give --shares")


def _belong_together(entries: Sequence[str], base: Path) -> bool:
    """Whether one is a split for evaluation or only accompanies the others, or two have a common file. Those of equal
    sizes are copies, or pieces of one corpus."""
    listings = [find_files([entry], base) for entry in entries]
    contents = [[path for path in paths if is_content(path) and not is_index(path)] for paths in listings]
    sizes = [sum(path.stat().st_size for path in paths) for paths in contents]
    paths = [*chain(*listings)]
    has_splits = any(split_of(Path(Path(entry).name)) in ("validation", "test") for entry in entries)
    return has_splits or not all(sizes) or len({*sizes}) < len(sizes) or len({*paths}) < len(paths)


def usages(index: Index, windows: int) -> list[Usage]:
    """For a run of so many `windows`."""
    if not isinstance(index, Mixture):
        return [Usage(tokens=index.tokens, passes=windows / index.windows, passes_before=index.passes_before)]
    return [
        Usage(
            name=name,
            share=share,
            tokens=source.tokens,
            passes=windows * window_share / source.windows,
            passes_before=source.passes_before,
        )
        for name, source, share, window_share in zip(
            index.names, index.of_sources, index.shares, index.window_shares, strict=True
        )
    ]


def usage_table(sources: Sequence[Usage]) -> Table:
    rows = [
        [each.name, f"{each.share:.1%}", count(each.tokens), f"{each.passes:.3g}", f"{each.passes_before:.3g}"]
        for each in sources
    ]
    table = Table(["source", "share", "tokens", "times read", "times before"], rows)
    return table if any(each.passes_before for each in sources) else table.without("times before")


def warn_of_repetitions(sources: Sequence[Usage], options: str) -> None:
    """Name each source that runs out. The `options` would shorten the run."""
    for each in (each for each in sources if each.is_repeated):
        passes = each.passes + each.passes_before
        readers = "this run and the earlier ones read" if each.passes_before else "the run reads"
        repetition = f"{readers} its {count(each.tokens)} tokens {count(passes)} times"
        text = f"{each.name} is small: {repetition}; more text would allow a better model"
        if each.may_overfit:
            remedy = "its share" if len(sources) > 1 else options
            text = f"{each.name} is too small: {repetition}, and the model may overfit; add text, or lower {remedy}"
        warnings.warn(text, Notice, stacklevel=2)
