"""TOML beyond ``tomllib``: the line number of each key, and writing.

`positions` scans text that ``tomllib`` has accepted, so it skips values without validating them.

``tomli_w`` formats scalars and escapes strings. The layout of arrays and tables is done here, because ``tomli_w`` has
no option for it: it spreads every array over several lines, whereas messages and ``--set`` need one, and it writes
short arrays of tables as ``link = [{…}]``, which cannot be combined with a cluster file's ``[[link]]`` tables.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any

import tomli_w

KeyPath = tuple[str | int, ...]
"""The location of a value, as table keys and array indices: ``("host", 0, "up")``."""

# No pattern repeats a group: the matcher would keep over 100 bytes for each repetition.
_BLANK = re.compile(r"[ \t\r\n]*")
_COMMENT = re.compile(r"#[^\n]*[ \t\r\n]*")
_SPACE = re.compile(r"[ \t]*")
_BARE = re.compile(r"[A-Za-z0-9_-]+")
_SCALAR = re.compile(r"[^,\]}#\n]*")
_STRUCTURE = re.compile(r"#[^\n]*|[\"'\[\]{}.,=\n]")
_CLOSING = {
    '"""': re.compile(r'\\.|("{3,5})', re.DOTALL),
    "'''": re.compile(r"('{3,5})"),
    '"': re.compile(r'\\.|(")', re.DOTALL),
    "'": re.compile(r"(')"),
}
"""By the quotes that open a string: a pattern for its escapes, with a group for its end."""


def _string_end(text: str, start: int) -> int | None:
    """The position after the string that begins at `start`; None if there is none, or it is not closed."""
    for opening, closing in _CLOSING.items():
        if text.startswith(opening, start):
            return next((found.end() for found in closing.finditer(text, start + len(opening)) if found[1]), None)
    return None


def too_deep(text: str, limit: int) -> int | None:
    """The first line on which more than `limit` brackets are open, or a key has more than `limit` parts.

    ``tomllib`` recurses into brackets and takes quadratic time for a dotted key, so this check comes before it.
    """
    brackets = dots = 0
    at: int | None = 0
    while at is not None and (token := _STRUCTURE.search(text, at)):  # the parser stops at an unclosed string too
        mark = token[0]
        at = _string_end(text, token.start()) if mark in ('"', "'") else token.end()
        if mark in ("[", "{", "]", "}", ",", "=", "\n"):
            brackets, dots = max(0, brackets + (mark in "[{") - (mark in "]}")), 0
        dots += mark == "."
        if brackets > limit or dots >= limit:
            return text.count("\n", 0, token.start()) + 1
    return None


def positions(text: str) -> dict[KeyPath, int]:
    """The path of every table, key and array entry in `text` → the line where it first appears, counted from 1.

    Args:
        text: valid TOML with ``\\n`` line ends.
    """
    return _Scanner(text).scan()


def key_path(text: str) -> tuple[str, ...]:
    """The parts of a dotted key: ``run.steps`` → ``("run", "steps")``; parts may be quoted.

    Raises:
        ValueError: not a dotted key.
    """
    scanner = _Scanner(text.strip())
    names = scanner.key()
    if scanner.at != len(scanner.text):
        raise ValueError(f"{text!r} is not a dotted key")
    return names


def dotted(path: KeyPath) -> str:
    """`path` as a dotted key: ``run.steps``, ``host[0].up``."""
    parts = [f"[{part}]" if isinstance(part, int) else f".{_key(part)}" for part in path]
    return "".join(parts).removeprefix(".")


def leaves(table: Mapping[str, Any], path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Every value in `table` and its sub-tables, with its path. An empty table counts as a value."""
    for name, value in table.items():
        if isinstance(value, Mapping) and value:
            yield from leaves(value, (*path, name))
        else:
            yield (*path, name), value


def dumps(table: Mapping[str, Any]) -> str:
    """`table` as TOML text, in its own order: plain keys before sub-tables. Lists of dicts become arrays of tables.

    Raises:
        TypeError: a value has no TOML representation.
    """
    return "\n".join(_table(table, ())).lstrip("\n") + "\n"


def inline(value: Any) -> str:
    """`value` on one line, as written after ``key =``.

    Raises:
        TypeError: a value has no TOML representation.
    """
    if isinstance(value, Mapping):
        pairs = ", ".join(f"{_key(key)} = {inline(item)}" for key, item in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(inline(item) for item in value)}]"
    return tomli_w.dumps({"key": value}).removeprefix("key = ").removesuffix("\n")


def _table(table: Mapping[str, Any], path: tuple[str, ...]) -> list[str]:
    """The lines of `table`'s own pairs, then those of its sub-tables under their headers."""
    below = {key: value for key, value in table.items() if is_table(value)}
    lines = [f"{_key(key)} = {inline(value)}" for key, value in table.items() if key not in below]
    for key, value in below.items():
        inner = (*path, key)
        header = ".".join(map(_key, inner))
        single = isinstance(value, Mapping)
        for entry in [value] if single else value:
            lines += ["", f"[{header}]" if single else f"[[{header}]]", *_table(entry, inner)]
    return lines


def is_table(value: Any) -> bool:
    """Whether `value` is written under a header: a dict, or a list of dicts (an array of tables)."""
    if isinstance(value, list | tuple):
        return len(value) > 0 and all(isinstance(item, Mapping) for item in value)
    return isinstance(value, Mapping)


def _key(name: str) -> str:
    return name if _BARE.fullmatch(name) else inline(name)


class _Scanner:
    def __init__(self, text: str) -> None:
        self.text, self.at = text, 0
        self.found: dict[KeyPath, int] = {}
        self._counted = 0  # the position up to which lines are counted
        self._line = 1
        self._entries: dict[KeyPath, int] = {}  # array of tables → entries so far

    def scan(self) -> dict[KeyPath, int]:
        table: KeyPath = ()
        while self._blank() < len(self.text):
            if self._take("[["):
                table = self._header(array=True)
                self._expect("]]")
            elif self._take("["):
                table = self._header(array=False)
                self._expect("]")
            else:
                self._pair(table)
        return self.found

    def key(self) -> tuple[str, ...]:
        """The dotted key that starts here."""
        names: list[str] = []
        while True:
            self._space()
            names.append(self._name())
            self._space()
            if not self._take("."):
                return tuple(names)

    def _header(self, *, array: bool) -> KeyPath:
        """The path of a table header. An array of tables in its prefix refers to that array's last entry."""
        at = self.at
        path: KeyPath = ()
        *above, last = self.key()
        for name in above:
            path = (*path, name)
            self._record(path, at)
            if path in self._entries:
                path = (*path, self._entries[path] - 1)
        path = (*path, last)
        self._record(path, at)
        if array:
            self._entries[path] = self._entries.get(path, 0) + 1
            path = (*path, self._entries[path] - 1)
            self._record(path, at)
        return path

    def _pair(self, table: KeyPath) -> None:
        at = self.at
        path = table
        for name in self.key():
            path = (*path, name)
            self._record(path, at)
        self._expect("=")
        self._space()
        self._value(path)

    def _value(self, path: KeyPath) -> None:
        if self._take("["):
            index = 0
            while not self._close("]"):
                self._record((*path, index), self.at)
                self._value((*path, index))
                index += 1
        elif self._take("{"):
            while not self._close("}"):
                self._pair(path)
        elif not self._string():
            self._skip(_SCALAR)

    def _string(self) -> str:
        """Skip a string, and return it as it is written; empty if none starts here."""
        start = self.at
        self.at = _string_end(self.text, start) or start
        return self.text[start : self.at]

    def _close(self, bracket: str) -> bool:
        """Skip blanks and commas between entries; true if the array or inline table ends here."""
        self._blank()
        while self._take(","):
            self._blank()
        return self._take(bracket)

    def _name(self) -> str:
        if quoted := self._string():
            return tomllib.loads(f"value = {quoted}")["value"]
        found = _BARE.match(self.text, self.at)
        if found is None:
            raise ValueError(f"{self.text[self.at :]!r} does not start with a key")
        self.at = found.end()
        return found[0]

    def _record(self, path: KeyPath, at: int) -> None:
        """`at` never decreases."""
        self._line += self.text.count("\n", self._counted, at)
        self._counted = at
        self.found.setdefault(path, self._line)

    def _take(self, mark: str) -> bool:
        if self.text.startswith(mark, self.at):
            self.at += len(mark)
            return True
        return False

    def _expect(self, mark: str) -> None:
        self._space()
        if not self._take(mark):
            raise AssertionError(f"positions() was given text that is not TOML: no {mark!r} at {self.at}")

    def _blank(self) -> int:
        """Skip white space, comments and line ends."""
        self._skip(_BLANK)
        while self.text.startswith("#", self.at):
            self._skip(_COMMENT)
        return self.at

    def _space(self) -> None:
        self._skip(_SPACE)

    def _skip(self, pattern: re.Pattern[str]) -> None:
        if found := pattern.match(self.text, self.at):
            self.at = found.end()
