"""What a page shows at one time, and what must be said to whoever has seen it at an earlier one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from shoal.analysis.report.page.document import Charts, page

Chart = Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Shown:
    """Args:
    version: names it among all that any server has shown.
    parts: name → its HTML, in their order; empty for one that is left out.
    """

    version: str
    title: str
    parts: Mapping[str, str]
    charts: Charts

    def document(self) -> str:
        """The page, which asks for what is newer."""
        return page(self.title, self.parts, self.charts, version=self.version)

    def since(self, old: Shown | None) -> dict[str, Any]:
        """Ready for JSON: the parts that are new, and of curves the points from the first new one on.

        Args:
            old: None if it is not known what the page shows.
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
    """`new` from the first point on in which it differs."""
    if new is None:
        return {"from": 0}
    first = 0
    if old is not None and [curve["name"] for curve in old["curves"]] == [curve["name"] for curve in new["curves"]]:
        first = min(_alike(a, b) for a, b in zip(_lists(old), _lists(new), strict=True))
    curves = [{**curve, "values": curve["values"][first:]} for curve in new["curves"]]
    return {**new, "from": first, "steps": new["steps"][first:], "seconds": new["seconds"][first:], "curves": curves}


def _lists(chart: Chart) -> list[list[Any]]:
    return [chart["steps"], chart["seconds"], *(curve["values"] for curve in chart["curves"])]


def _alike(a: Iterable[Any], b: Iterable[Any]) -> int:
    """How many elements they begin with in common."""
    count = 0
    for one, other in zip(a, b, strict=False):
        if one != other:
            break
        count += 1
    return count
