"""Elements of a page. What is put into one as text stays text, whatever it looks like."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from xml.etree.ElementTree import Element, tostring

from shoal.utils.text import to_json

Content = Element | str


def tag(name: str, /, *content: Content, **attributes: object) -> Element:
    """``tag("p", "text", class_="note")``. An attribute's ``_`` is left out at its end, else it is ``-``."""
    made = Element(name, {key.rstrip("_").replace("_", "-"): _said(value) for key, value in attributes.items()})
    last: Element | None = None
    for part in content:
        if isinstance(part, Element):
            made.append(part)
            last = part
        elif last is None:
            made.text = (made.text or "") + part
        else:
            last.tail = (last.tail or "") + part
    return made


def table(head: Sequence[str], rows: Iterable[Sequence[Content]]) -> Element:
    """A table that can be scrolled by itself."""
    body = [tag("tr", *(tag("td", cell) for cell in row)) for row in rows]
    top = tag("thead", tag("tr", *(tag("th", cell) for cell in head)))
    return tag("div", tag("table", top, tag("tbody", *body)), class_="wide", tabindex=0)


def bar(share: float, text: str) -> Element:
    """A bar as long as `share` of its place, with `text` behind it."""
    filled = tag("span", class_="bar", style=f"width:{100 * min(1.0, max(0.0, share)):.1f}%")
    return tag("span", tag("span", filled, class_="place"), text, class_="barred")


def data(name: str, value: object) -> Element:
    """`value` for the page's program. No text in it can end the element."""
    return tag("script", to_json(value).replace("<", "\\u003c"), type="application/json", id=name)


def html(element: Element) -> str:
    return tostring(element, encoding="unicode", method="html")


def _said(value: object) -> str:
    return f"{value:.5g}" if isinstance(value, float) else str(value)
