"""HTML elements. Text that is put into one is always escaped."""

from __future__ import annotations

from xml.etree.ElementTree import Element, tostring

from shoal.utils.text import Bar, Table, to_json

Content = Element | str


def tag(name: str, /, *content: Content, **attributes: object) -> Element:
    """``tag("p", "text", class_="note")``. In attribute names a trailing ``_`` is dropped and others become ``-``."""
    made = Element(name, {key.rstrip("_").replace("_", "-"): _text(value) for key, value in attributes.items()})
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


def note(text: str) -> Element:
    return tag("p", text, class_="note")


def table(content: Table, *, wrap: bool = False) -> Element:
    """A table that scrolls independently of the page. With `wrap`, its second column breaks into lines instead."""
    body = [tag("tr", *(tag("td", cell(text)) for text in row)) for row in content.rows]
    top = tag("thead", tag("tr", *(tag("th", title) for title in content.head)))
    return tag("div", tag("table", top, tag("tbody", *body)), class_="wide wrap" if wrap else "wide", tabindex=0)


def cell(text: str) -> Content:
    """The content of a table's cell."""
    if not isinstance(text, Bar):
        return text
    filled = tag("span", class_="bar", style=f"width:{100 * min(1.0, max(0.0, text.share)):.1f}%")
    return tag("span", tag("span", filled, class_="place"), text, class_="barred")


def data(name: str, value: object) -> Element:
    """`value` as JSON for the page's script, escaped so that no text in it can close the element."""
    return tag("script", to_json(value).replace("<", "\\u003c"), type="application/json", id=name)


def html(element: Element) -> str:
    return tostring(element, encoding="unicode", method="html")


def _text(value: object) -> str:
    return f"{value:.5g}" if isinstance(value, float) else str(value)
