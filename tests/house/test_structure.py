"""Every strategy, recipe, error code and package is documented. (`make lint` checks the import contracts.)"""

from __future__ import annotations

import ast
import re
import tomllib
from collections import Counter
from pathlib import Path

import pytest

from shoal import errors
from shoal.job import recipes
from shoal.utils import registry

ROOT = Path(__file__).parent.parent.parent
SOURCE = ROOT / "src" / "shoal"
ERRORS = [cls for cls in vars(errors).values() if isinstance(cls, type) and issubclass(cls, errors.ShoalError)]


def page(name: str) -> str:
    return (ROOT / "docs" / name).read_text(encoding="utf-8")


def section(text: str, title: str) -> str:
    return text.partition(f"\n## {title}")[2].partition("\n## ")[0]


@pytest.mark.parametrize("kind", registry.KINDS)
def test_every_strategy_has_a_summary_and_a_section(kind: str) -> None:
    text = page(f"reference/{kind}.md")
    for entry in registry.entries(kind):
        assert entry.summary.endswith("."), f"{kind}/{entry.name} needs a one-line docstring"
        assert f"\n## `{entry.name}`\n" in text, f"{kind}/{entry.name} is not in the reference: run make docs"


def test_every_published_system_has_a_labelled_row() -> None:
    rows = [line for line in page("systems.md").partition("\n## Verdicts\n")[0].splitlines() if line.startswith("| ")]
    assert [name for name in recipes.names() if not any(f"`--recipe {name}`" in row for row in rows)] == []
    assert {row.split(" | ")[1] for row in rows} == {"label", "implementation", "preset", "inspired by"}


@pytest.mark.parametrize("cls", ERRORS, ids=lambda cls: cls.code)
def test_every_error_code_has_its_status_cause_and_fix(cls: type[errors.ShoalError]) -> None:
    text = page("troubleshooting.md")
    assert f"| [`{cls.code}`](#{cls.code}) | {cls.exit_status} |" in text
    section = text.partition(f"### `{cls.code}`\n")[2].partition("\n#")[0]
    assert "**Cause.**" in section and "**Fix.**" in section


def test_no_error_code_is_documented_that_does_not_exist() -> None:
    documented = re.findall(r"^### `(.+)`$", page("troubleshooting.md"), re.MULTILINE)
    assert sorted(documented) == sorted(cls.code for cls in ERRORS)


def test_the_design_lists_the_layers_dependencies_and_extras_of_pyproject() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    design = page("design.md")
    (layers,) = [each["layers"] for each in project["tool"]["importlinter"]["contracts"] if "layers" in each]
    listed = re.findall(r"^\| ([*`].+?) \|", section(design, "The packages"), re.MULTILINE)
    assert [re.findall(r"\w+", row) for row in listed] == [re.findall(r"\w+", layer) for layer in layers]
    extras = {name: needs for name, needs in project["project"]["optional-dependencies"].items() if name != "dev"}
    needed = [*project["project"]["dependencies"], *(need for needs in extras.values() for need in needs)]
    reasons = design.partition("\n## Dependencies\n")[2]
    assert [need for need in needed if re.split(r"[<>=]", need)[0] not in reasons] == []
    assert [name for name in extras if f"`{name}`" not in page("installation.md")] == []


def test_the_design_follows_a_run_through_at_most_fifteen_files() -> None:
    files = set(re.findall(r"`([\w/]+\.py)`", section(page("design.md"), "From `pretrain --host`")))
    assert 0 < len(files) <= 15


def test_the_paths_in_the_design_exist() -> None:
    paths = re.findall(r"`(\w+/[\w/.]*)`", page("design.md"))
    assert [
        path for path in paths if not any((base / path).exists() for base in (SOURCE, SOURCE / "elastic", ROOT))
    ] == []


def test_every_package_says_in_two_sentences_what_belongs_there() -> None:
    for folder in {module.parent for module in SOURCE.rglob("*.py")}:
        text = ast.get_docstring(ast.parse((folder / "__init__.py").read_bytes())) or ""
        sentences = re.findall(r"\.(?:\s|$)", text.partition("\n\n")[0])
        assert len(sentences) == 2, f"{folder} must say what belongs there, and what does not"


def test_no_package_or_folder_is_too_large() -> None:
    modules = [*SOURCE.rglob("*.py")]
    lines = Counter[str]()
    for module in modules:
        lines[module.relative_to(SOURCE).parts[0]] += module.read_bytes().count(b"\n")
    assert {package: count for package, count in lines.items() if count > 20_000} == {}
    assert {folder: count for folder, count in Counter(each.parent for each in modules).items() if count > 40} == {}


def test_the_manual_stays_short() -> None:
    pages = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *(ROOT / "docs").rglob("*.md")]
    assert sum(len(each.read_text(encoding="utf-8").split()) for each in pages) <= 81_000


def test_no_two_recipes_or_strategies_have_one_name() -> None:
    files = [*(SOURCE / "job" / "recipes").glob("*.toml"), *registry.system_recipes()]
    assert sorted(file.stem for file in files) == recipes.names()
    modules = [module for module in SOURCE.rglob("*.py") if re.search(rb"^strategy\b.* = ", module.read_bytes(), re.M)]
    assert len(modules) == sum(len(registry.names(kind)) for kind in (*registry.KINDS, registry.WORKER_PARTS))
