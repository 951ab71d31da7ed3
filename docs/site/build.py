"""Build the manual as a site with search, in ``build/site``: ``make site``. A broken link or anchor fails the build.

The pages are written for GitHub, so they are first staged for Zensical. A source file or folder that a page links to
becomes a page too, and the navigation is that of ``docs/README.md``.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CONTENTS = ROOT / "docs" / "README.md"
STAGING = ROOT / "build" / "site-staging"
SITE = ROOT / "build" / "site"
PICTURES = (".png", ".svg")
LINK = re.compile(r"(?<=\]\()[^)\s#:]+(?=[)#])")
"""The path of a relative link."""
LANGUAGES = {".py": "python", ".toml": "toml", ".ipynb": "json"}
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"


def staged(path: Path) -> Path:
    """Where a file of the repository is copied to."""
    target = STAGING / "pages" / path.relative_to(ROOT)
    target.parent.mkdir(parents=True, exist_ok=True)
    return target


def stage_page(page: Path) -> None:
    def site_link(link: re.Match[str]) -> str:
        target = (page.parent / link[0]).resolve()
        if not target.exists():
            sys.exit(f"{page.relative_to(ROOT)} links to {link[0]}, which does not exist")
        if target.suffix in (".md", *PICTURES):
            return link[0]
        stage_source(target)
        return f"{link[0]}.md"

    staged(page).write_text(LINK.sub(site_link, page.read_text(encoding="utf-8")), encoding="utf-8")


def stage_source(source: Path) -> None:
    """A page with the text of a file, or with that of a folder's source files."""
    files = sorted(file for file in source.iterdir() if file.suffix in LANGUAGES) if source.is_dir() else [source]
    parts = [NOT_SEARCHED, f"# `{source.relative_to(ROOT).as_posix()}`"]
    for file in files:
        if source.is_dir():
            parts.append(f"## `{file.name}`")
        parts.append(f"``````{LANGUAGES.get(file.suffix, 'text')}\n{file.read_text(encoding='utf-8')}``````")
    staged(source.with_name(f"{source.name}.md")).write_text("\n\n".join(parts), encoding="utf-8")


def navigation() -> str:
    """A TOML array with the first page, the contents, and the pages under each heading of the contents."""
    entries = ['{ "Shoal" = "README.md" }', '{ "Contents" = "docs/README.md" }']
    for section in CONTENTS.read_text(encoding="utf-8").split("\n## ")[1:]:
        title, _, text = section.partition("\n")
        pages = [(CONTENTS.parent / link).resolve().relative_to(ROOT).as_posix() for link in LINK.findall(text)]
        entries.append(f"{{ {json.dumps(title)} = {json.dumps(pages)} }}")
    return f"[{', '.join(entries)}]"


def build() -> int:
    """Returns Zensical's exit status."""
    for folder in (STAGING, SITE):
        shutil.rmtree(folder, ignore_errors=True)
    for path in (
        *(ROOT / name for name in ("README.md", "CONTRIBUTING.md", "CHANGELOG.md")),
        *(ROOT / "docs").rglob("*"),
    ):
        if path.suffix == ".md":
            stage_page(path)
        elif path.suffix in (".css", *PICTURES):
            shutil.copy(path, staged(path))
    settings = Path(__file__).with_name("zensical.toml").read_text(encoding="utf-8")
    settings = settings.replace("[project]\n", f"[project]\nnav = {navigation()}\n")
    (STAGING / "zensical.toml").write_text(settings, encoding="utf-8")
    status = subprocess.run(
        [sys.executable, "-m", "zensical", "build", "--strict"], cwd=STAGING, check=False
    ).returncode
    if status == 0:
        (STAGING / "html").rename(SITE)
    return status


if __name__ == "__main__":
    sys.exit(build())
