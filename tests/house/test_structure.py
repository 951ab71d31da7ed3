"""Every strategy, recipe and package is documented. (`make lint` checks the import contracts.)"""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parent.parent.parent
PAGES = {
    "planners": "planning.md",
    "memory": "memory.md",
    "schedule": "schedules.md",
    "mixing": "mixings.md",
    "topology": "topologies.md",
    "compress": "compress.md",
    "optim": "optimizers.md",
    "transport": "worlds.md",
}


def test_every_strategy_is_on_the_page_of_its_seam() -> None:
    """A feature without its row is not finished."""
    from shoal.utils import registry

    assert {*PAGES} == {*registry.SEAMS}
    for seam, name in PAGES.items():
        page = (ROOT / "docs" / name).read_text(encoding="utf-8")
        for entry in registry.entries(seam):
            assert entry.summary.endswith("."), f"{seam}/{entry.name} needs a one-line docstring"
            assert re.search(rf'`"?{entry.name}"?`', page), f"{seam}/{entry.name} is not in {name}"


def test_every_published_system_has_its_row() -> None:
    from shoal.job import recipes

    rows = (ROOT / "docs" / "systems.md").read_text(encoding="utf-8")
    assert [name for name in recipes.names() if not re.search(rf"^\| .*`(--recipe )?{name}`", rows, re.MULTILINE)] == []


def test_faces_say_what_their_room_is_for() -> None:
    for face in (ROOT / "src" / "shoal").rglob("__init__.py"):
        assert face.read_text(encoding="utf-8").startswith('"""'), f"{face} has no docstring"
