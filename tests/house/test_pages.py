"""The manual is consistent: its links, commands and pictures exist, and the contents link to every page."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import typer

ROOT = Path(__file__).parent.parent.parent
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").rglob("*.md"))]
LINK = re.compile(r"\]\(([^)\s]+)\)|(?:src|srcset|href)=\"([^\"]+)\"")


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


def prose(page: Path) -> str:
    """A page without its code, in which ``#`` starts a comment and brackets are not links."""
    return re.sub(r"^```.*?^```$|^ {4}[^\n]*", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub makes from the page's headings."""
    found: set[str] = set()
    for heading in re.findall(r"^#{1,6} (.+)$", prose(page), re.MULTILINE):
        text = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).lower()
        slug = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
        again = sum(known == slug or re.fullmatch(rf"{re.escape(slug)}-\d+", known) is not None for known in found)
        found.add(f"{slug}-{again}" if again else slug)
    return found


def links(page: Path) -> list[str]:
    found = [first or second for first, second in LINK.findall(prose(page))]
    return [target for target in found if "://" not in target]


def test_anchors_are_those_of_github(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# A `b-c`: D!\n```toml\n# none\n```\n## [X](y.md) & z\n## Same\n## Same\n", encoding="utf-8")
    assert anchors(page) == {"a-b-c-d", "x--z", "same", "same-1"}


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_link_target_exists(page: Path) -> None:
    for target in links(page):
        name, _, anchor = target.partition("#")
        there = page.parent / name if name else page
        assert there.exists(), f"{page.name} links to {target}: there is no such file"
        if anchor:
            assert anchor in anchors(there), f"{page.name} links to {target}: there is no such heading"


def test_the_contents_link_to_every_page() -> None:
    contents = ROOT / "docs" / "README.md"
    linked = {(contents.parent / target).resolve() for target in links(contents)}
    assert {name_of(page) for page in PAGES if page.resolve() not in linked} == {name_of(contents)}


@pytest.mark.parametrize(
    "section",
    [
        "docs/elastic.md#let-your-friends-finish",
        "docs/pretraining.md#with-a-club",
        "docs/own-script.md",
        "docs/fine-tuning.md#train-all-weights",
        "docs/fusionllm.md#repeat-a-result",
        "docs/promise-to-practice.md#repeat-a-result",
        "CONTRIBUTING.md#add-a-synchronisation-algorithm",
    ],
)
def test_the_readme_links_to_the_main_tasks(section: str) -> None:
    assert section in links(ROOT / "README.md")


def test_every_picture_is_used() -> None:
    linked = {(page.parent / target).resolve() for page in PAGES for target in links(page)}
    pictures = [path for path in (ROOT / "docs").rglob("*") if path.suffix in (".png", ".svg")]
    assert [path.name for path in pictures if path.resolve() not in linked] == []


def test_files_named_by_pages_exist() -> None:
    for page in PAGES:
        for name in re.findall(r"\b(?:benchmarks|examples|src|tests)/[\w/.-]*\w", page.read_text(encoding="utf-8")):
            assert (ROOT / name).exists(), f"{name_of(page)} names {name}"


def test_pages_named_by_the_code_exist() -> None:
    for folder in ("src", "tests", "benchmarks", "examples"):
        for file in (ROOT / folder).rglob("*.py"):
            for name in re.findall(r"docs/[\w/-]+\.md", file.read_text(encoding="utf-8")):
                assert (ROOT / name).exists(), f"{file.relative_to(ROOT)} names {name}"


def test_commands_on_pages_exist_with_their_flags() -> None:
    from shoal.cli.commands import FLAGS
    from shoal.cli.main import app

    program: Any = typer.main.get_command(app)
    wrong: list[str] = []
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        for line in [*re.findall(r"`(shoal [^`]+)`", text), *re.findall(r"^ {4}(shoal .+?)(?: {2,}.*)?$", text, re.M)]:
            words, command = line.replace("\n", " ").split()[1:], program
            for flag, old in FLAGS.get(words[0] if words else "", {}).items():
                if flag in words:
                    words = [old, *(w for w in words[1:] if w != flag)]
                    break
            while words and words[0] in getattr(command, "commands", {}):
                command = command.commands[words.pop(0)]
            words = words[: words.index("--")] if "--" in words else words
            known = {flag for parameter in command.params for flag in (*parameter.opts, *parameter.secondary_opts)}
            found = {word.partition("=")[0] for word in words if word.startswith("--")} - {"--help", *known}
            if found or (command is program and words and words[0].islower() and words[0][0] != "-"):
                wrong.append(f"{page.name}: {line}")
    assert wrong == []
