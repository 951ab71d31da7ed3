"""Soaks: the same test for many seeds, sizes, storms or strategies. CI tries a few, `make test-all` all."""

from __future__ import annotations

from collections.abc import Iterable

thorough = False
"""Set by conftest.py before any test is collected."""


def some[Case](cases: Iterable[Case], few: int) -> list[Case]:
    """All `cases` in `make test-all`; else `few` of them, evenly spread."""
    every = list(cases)
    if thorough or few >= len(every):
        return every
    return [every[k * len(every) // few] for k in range(few)]
