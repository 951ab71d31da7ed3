"""One version of the live page, and its difference from an earlier version."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from shoal.analysis.report.page.document import Charts, page

Chart = Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Shown:
    """One version of the page.

    Args:
        version: unique across servers.
        parts: name → HTML, in page order; empty for a part that is left out.
    """

    version: str
    title: str
    parts: Mapping[str, str]
    charts: Charts

    def document(self) -> str:
        """The page as HTML, with the script that asks for updates."""
        return page(self.title, self.parts, self.charts, version=self.version)

    def since(self, old: Shown | None) -> dict[str, Any]:
        """The update from `old` as JSON data: changed parts, and each chart from its first changed point on.

        Args:
            old: None if the client's version is unknown.
        """
        parts = {} if old is None else old.parts
        charts = {} if old is None else old.charts
        return {
            "version": self.version,
            "title": self.title,
            "order": [name for name, text in self.parts.items() if text],
            "parts": {name: text for name, text in self.parts.items() if text and parts.get(name) != text},
            "charts": {
                name: _grown(charts.get(name), chart)
                for name, chart in self.charts.items()
                if old is None or charts.get(name) != chart
            },
        }


def _grown(old: Chart | None, new: Chart | None) -> dict[str, Any]:
    """`new` from the first point that differs from `old`."""
    if new is None:
        return {"from": 0}
    first = 0
    if old is not None and [curve["name"] for curve in old["curves"]] == [curve["name"] for curve in new["curves"]]:
        first = min(_common_prefix(a, b) for a, b in zip(_lists(old), _lists(new), strict=True))
    curves = [{**curve, "values": curve["values"][first:]} for curve in new["curves"]]
    return {**new, "from": first, "steps": new["steps"][first:], "seconds": new["seconds"][first:], "curves": curves}


def _lists(chart: Chart) -> list[list[Any]]:
    return [chart["steps"], chart["seconds"], *(curve["values"] for curve in chart["curves"])]


def _common_prefix(a: Iterable[Any], b: Iterable[Any]) -> int:
    count = 0
    for one, other in zip(a, b, strict=False):
        if one != other:
            break
        count += 1
    return count
