"""docs/mixings.md has every mixing, with all of its options."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from shoal.utils import registry

pytestmark = pytest.mark.quick

DOC = (Path(__file__).parents[2] / "docs" / "mixings.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("name", registry.names("mixing"))
def test_every_mixing_has_its_row_and_its_section_with_all_options(name: str) -> None:
    assert re.search(rf'^\| .*`"{name}"`.* \|$', DOC, re.MULTILINE)
    (section,) = re.findall(rf"^## [^\n]*`{name}`[^\n]*\n(.*?)(?=^## |\Z)", DOC, re.MULTILINE | re.DOTALL)
    options = getattr(registry.load("mixing", name), "Options", None)
    assert [field for field in getattr(options, "model_fields", {}) if f"`{field}`" not in section] == []
