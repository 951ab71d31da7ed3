"""The rules that exclude a file or folder from the data: it is ignored by Git, private, generated or a key."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from functools import cache
from pathlib import Path
from typing import NamedTuple

from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern


class Firmness(IntEnum):
    """Where rules would exclude all data, the least firm ones yield first."""

    NONE = 0
    IGNORED = 1
    PRIVATE = 2
    LINKED_FILE = 3
    LINKED_FOLDER = 4
    GENERATED = 5
    ABSOLUTE = 6


class Rule(NamedTuple):
    """`origin` distinguishes rules that have the same reason."""

    firmness: Firmness
    reason: str
    origin: object = None


KEY = Rule(Firmness.ABSOLUTE, "a key or a password")
HIDDEN = Rule(Firmness.ABSOLUTE, "hidden")
OWN_FILE = Rule(Firmness.PRIVATE, "readable only by its owner")
OWN_FOLDER = OWN_FILE._replace(origin="folder")
_IN_DVC = Rule(Firmness.IGNORED, "ignored by Git, and kept by DVC")
"""One rule for the lines that DVC writes, which has one for each file."""

_BY_NAME = {
    "installed packages": re.compile("node_modules|bower_components|site-packages|__pypackages__"),
    "generated files": re.compile(r"__pycache__|__MACOSX|.+\.(egg|dist)-info"),
}
_BY_MARKERS = {
    "a virtual environment": ("pyvenv.cfg",),
    "a conda environment": ("conda-meta",),
    "a cache": ("CACHEDIR.TAG",),
    "a model or a tokenizer": ("tokenizer_config.json",),
    "the folder of a run": ("job.toml", "cluster.toml", "plan.json"),
}
_KEY_NAME = re.compile(
    r"id_(rsa|dsa|ecdsa|ed25519)(_sk)?|.*\.(pem|key|p12|pfx|ppk|jks|keystore|kdbx|env)|credentials|_?netrc"
    r"|(secrets?|credentials?|client_secret.*|kaggle|token)\.(json|ya?ml|toml|ini|cfg)"
    r"|(hf|api|access|auth)[-_]?(token|key)s?(\.txt)?",
    re.IGNORECASE,
)
_KEY_TEXT = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY( BLOCK)?-----(\s|\\[rn])+([\w+/]{32}|[\w-]+: )")
_KEY_BYTES = 1 << 14
"""Larger files are not searched for a private key."""


class _Line(NamedTuple):
    """A line of an ignore file. Its pattern is for paths from the offset `start` on; for names if that is None."""

    rule: Rule
    pattern: re.Pattern[str]
    start: int | None
    only_folders: bool
    is_exception: bool


class Exclusions:
    """The rules for the entries below `root`, a folder that the user has named.

    The ``.gitignore`` files of `root` and below apply, and those above it in the same repository.
    """

    def __init__(self, root: Path) -> None:
        self._top = next((each for each in (root, *root.parents) if os.path.exists(each / ".git")), root)
        self._lines_in = cache(self._read_lines_in)

    def of(self, path: str, status: os.stat_result, *, is_folder: bool) -> set[Rule]:
        """The rules that exclude this entry itself, whatever excludes the folders above it."""
        folder, name = os.path.split(path)
        rules = {*self._ignoring(path.replace(os.sep, "/"), name, self._lines_in(folder), is_folder=is_folder)}
        if rules and os.path.exists(f"{path}.dvc"):
            rules = {_IN_DVC}
        if not status.st_mode & 0o044:
            rules.add(OWN_FOLDER if is_folder else OWN_FILE)
        if is_folder:
            reasons = [reason for reason, pattern in _BY_NAME.items() if pattern.fullmatch(name)]
            reasons += [reason for reason, names in _BY_MARKERS.items() if _holds(path, names)]
            rules |= {Rule(Firmness.GENERATED, reason) for reason in reasons}
        elif _KEY_NAME.fullmatch(name) or (status.st_size <= _KEY_BYTES and _has_private_key(path)):
            rules.add(KEY)
        return rules

    @staticmethod
    def _ignoring(path: str, name: str, lines: tuple[_Line, ...], *, is_folder: bool) -> Iterator[Rule]:
        """All lines that match after the last exception, since one of them may have to yield."""
        for rule, pattern, start, only_folders, is_exception in reversed(lines):
            if only_folders and not is_folder:
                continue
            match = pattern.search(name if start is None else path[start:])
            if match and match.lastgroup is None:  # the group marks the match of a folder above
                if is_exception:
                    return
                yield rule

    def _read_lines_in(self, folder: str) -> tuple[_Line, ...]:
        """The lines that apply in `folder`. A lone ``*`` sets a folder apart from the repository and its rules."""
        here = Path(folder)
        own = tuple(_lines_of(here / ".gitignore", here))
        if not here.is_relative_to(self._top) or [line.rule.origin for line in own] == [(here, "*")]:
            return own
        if here != self._top:
            return self._lines_in(str(here.parent)) + own
        settings = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"))
        files = (settings / "git/ignore", here / ".git/info/exclude") if os.path.exists(here / ".git") else ()
        return *(line for file in files for line in _lines_of(file, here)), *own


def _lines_of(file: Path, folder: Path) -> Iterator[_Line]:
    """The patterns of an ignore file that applies to `folder`. As in Git, an invalid one matches nothing."""
    try:
        content = file.read_bytes() if file.is_file() else b""
    except OSError:
        return
    for line in content.decode("utf-8-sig", "surrogateescape").splitlines():
        text = line.rstrip()
        with suppress(ValueError, re.PatternError):
            pattern = GitIgnoreSpecPattern(text.removesuffix("/"))
            if pattern.regex is not None:
                rule = Rule(Firmness.IGNORED, f'ignored by "{text}" in {file.name}', (folder, text))
                start = len(os.path.join(folder, "")) if "/" in text[:-1] else None
                yield _Line(rule, pattern.regex, start, text.endswith("/"), not pattern.include)


def _holds(folder: str, names: tuple[str, ...]) -> bool:
    return all(os.path.exists(os.path.join(folder, name)) for name in names)


def _has_private_key(path: str) -> bool:
    with suppress(OSError), open(path, "rb") as file:
        return _KEY_TEXT.search(file.read(_KEY_BYTES)) is not None
    return False
