"""The console for styled and live output. It is apart from `shoal.utils.terminal`, since rich is slow to import."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import rich.console
from rich.console import ConsoleOptions, RenderableType
from rich.segment import Segment

from shoal.utils.text import harmless


class Console(rich.console.Console):
    """Takes text literally, and escapes it. Only styles and rich's own cursor movements reach the terminal as codes."""

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, highlight=False, emoji=False, **options)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterator[Segment]:
        for segment in super().render(renderable, options):
            yield segment if segment.control else segment._replace(text=harmless(segment.text))
