"""Lists the files that a path, a folder or a glob names, for every source of data.

A file that is named in full is always read. Of a folder or glob, the files that `shoal.data.exclusions` describes are
left out, and so are links that leave it. If that leaves no data, the fewest rules yield that give some: people ignore
``*.jsonl``, and a snapshot of the Hub consists of links. Keys always stay out. If different lines of a ``.gitignore``
hide data of one type, as ``data/`` and ``private/`` may, none yields.
"""

from __future__ import annotations

import glob
import os
import re
import stat
import warnings
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import NamedTuple

from shoal.data import formats
from shoal.data.accounting import escaped
from shoal.data.exclusions import HIDDEN, OWN_FILE, OWN_FOLDER, Exclusions, Firmness, Rule
from shoal.data.file_kinds import is_auxiliary, is_settings
from shoal.errors import Notice, UserError

type IsData = Callable[[Path], bool]
"""Whether a file is of the kind that a source reads."""

_BOOKKEEPING = re.compile(
    r"\.(git.*|DS_Store|_.*|.*\.crc|cache|dvc|shoal-.*)"
    r"|_(SUCCESS|temporary|(common_|spark_)?metadata|(started|committed)_(vacuum)?\d+)"
)
"""What Git, macOS, Spark and the like write beside data. ``_temporary`` holds the output of unfinished tasks."""
_NAMED = 20
"""The omissions that a notice names for one reason. It counts the others."""


def is_content(path: Path) -> bool:
    return not is_auxiliary(path)


def is_table(path: Path) -> bool:
    return formats.reader(path) is not None and not formats.is_metadata(path) and not is_settings(path)


def kind_of(source: str, fields: Sequence[str] | None = None) -> IsData:
    """The files that count as data under these values of ``data.source`` and ``data.fields``."""
    return is_table if source == "records" or fields else is_content


@dataclass(frozen=True, slots=True)
class Listing:
    """The files of each pattern, and the files and folders that were left out, each with the reason."""

    inputs: dict[str, list[Path]] = field(default_factory=dict)
    omitted: dict[Path, str] = field(default_factory=dict)

    @property
    def files(self) -> list[Path]:
        return [*dict.fromkeys(path for paths in self.inputs.values() for path in paths)]

    def warn(self, base: Path) -> None:
        """Emit a `Notice` for each reason. It omits what another pattern has named."""
        if not self.omitted:
            return
        files = {*self.files}
        read = files | {above for folder in {path.parent for path in files} for above in (folder, *folder.parents)}
        base = base.resolve()
        names = defaultdict[str, list[str]](list)
        for path, reason in sorted(self.omitted.items()):
            if path not in read:
                names[reason].append((path.relative_to(base) if path.is_relative_to(base) else path).as_posix())
        for reason, some in names.items():
            listed = ", ".join(some[:_NAMED]) + f" and {len(some) - _NAMED:,} more" * (len(some) > _NAMED)
            warnings.warn(escaped(f"left out {listed}: {reason}; name what you want read"), Notice, stacklevel=2)


def list_files(
    patterns: Sequence[str], base: Path, *, key: str = "data.files", is_data: IsData = is_content
) -> Listing:
    """The files that `patterns` name, relative to `base`; ``**`` matches any folders.

    An existing name is taken literally. Each pattern's files are sorted, and a file has one path, without links.

    Raises:
        UserError: no patterns, or one that gives no file.
    """
    if not patterns:
        raise UserError("no files are named", key=key, hint='write e.g. files = ["texts/**/*.txt"]')
    listing = Listing()
    paths = dict[str, Path]()
    real_folder = cache(os.path.realpath)
    for pattern in patterns:
        found = list[Path]()
        for file in search(pattern, base, listing.omitted, key=key, is_data=is_data):
            path = real = os.path.join(real_folder(file.parent), file.name)
            if os.path.islink(path) and os.path.splitext(real := os.path.realpath(path))[1]:
                path = real  # otherwise only the link tells the format: the Hub and DVC name files by their hashes
            found.append(paths.setdefault(real, Path(path)))
        listing.inputs[pattern] = found
    return listing


def search(
    pattern: str, base: Path, omitted: dict[Path, str], *, key: str, is_data: IsData, with_folders: bool = False
) -> dict[Path, Path]:
    """The sorted files of one pattern, each with the file or folder that the pattern has matched.

    Args:
        omitted: what is left out is added to it.
        with_folders: a glob also matches folders.

    Raises:
        UserError: there is no file.
    """
    path = base.absolute() / os.path.expanduser(pattern)
    if os.path.isfile(path):
        return {path: path}
    root = next((folder for folder in (path, *path.parents) if os.path.isdir(folder)), path)
    walk = _Walk(root.resolve(), path.parts[len(root.parts) :], with_folders=with_folders)
    kept, others = _chosen(walk, is_data)
    reasons = {walk.root / each.name: max(each.rules, key=lambda rule: rule[:2]).reason for each in others}
    if not kept and reasons:
        first, reason = min(reasons.items())
        problem = escaped(f"all its data is left out, such as {first.relative_to(walk.root).as_posix()}: {reason}")
        raise UserError(problem, key=key, value=pattern, hint="name the files or folders that you want read")
    if not kept:
        problem = f"no {'folder' if with_folders else 'file'} matches"
        raise UserError(problem, key=key, value=pattern, hint=f"paths are relative to {base}")
    omitted.update(reasons)
    return {root / each.name: root / each.match for each in sorted(kept, key=lambda each: each.name.split("/"))}


class _Entry(NamedTuple):
    """A file, or a folder that was not entered.

    Args:
        name: its path from the root.
        match: the path of what the pattern has matched, which may be a folder above it.
        rules: all that exclude it, or a folder above it.
        size: None for a folder.
    """

    name: str
    match: str
    rules: frozenset[Rule]
    size: int | None


def _chosen(walk: _Walk, is_data: IsData) -> tuple[list[_Entry], list[_Entry]]:
    """The files to read, and the entries that are left out. A folder that is left out stands for its files."""
    attempts: list[tuple[Firmness, IsData]] = [(each, is_data) for each in Firmness if each < Firmness.GENERATED]
    attempts += [(each, bool) for each in Firmness if each < Firmness.ABSOLUTE]
    for firmness, is_wanted in attempts:
        entries = [*walk.entries(firmness)]
        files = [each for each in entries if each.size is not None and _firmness(each.rules) <= firmness]
        choices = _fewest_rules(each for each in files if is_wanted(walk.root / each.name))
        if len(choices) > 1:
            return [], [each for each in files if each.rules in choices]
        if choices:
            kept = {each.name: each for each in files if each.rules <= choices[0]}
            return [*kept.values()], [each for each in entries if each.name not in kept]
    return [], [*walk.entries(Firmness.NONE)]


def _fewest_rules(files: Iterable[_Entry]) -> list[frozenset[Rule]]:
    """The sets of rules of which one must yield for some of these files to be read.

    Of the smallest sets, it is the one with the most bytes, and any that ignores further files of that type.
    """
    sizes = Counter[tuple[frozenset[Rule], str]]()
    for each in files:
        if not each.rules:
            return [each.rules]
        suffix = os.path.splitext(each.name)[1]
        sizes[each.rules, suffix] += 0 if suffix == ".log" else each.size or 0
    least = [(rules, suffix) for rules, suffix in sizes if not any(other < rules for other, _ in sizes)]
    if not least:
        return []
    best, kind = max(least, key=sizes.__getitem__)
    return [rules for rules, suffix in least if suffix == kind and _firmness(rules - best) <= Firmness.IGNORED]


def _firmness(rules: frozenset[Rule]) -> Firmness:
    return max((rule.firmness for rule in rules), default=Firmness.NONE)


class _Walk:
    """The entries below the real folder `root` that a glob matches, given as its `parts`; all if there are none."""

    def __init__(self, root: Path, parts: Sequence[str], *, with_folders: bool) -> None:
        self.root = root
        self._exclusions = Exclusions(root)
        self._is_glob = bool(parts)
        self._with_folders = with_folders
        self._matches = _matcher([parts] if parts else [])
        self._may_hold = _matcher([parts[:count] for count in range(1, len(parts) + ("**" in parts[-1:]))])

    def entries(self, firmness: Firmness) -> Iterator[_Entry]:
        """Enter each real folder once, unless a rule that is firmer than `firmness` excludes it. Links come last."""
        seen = set[str]()
        folders = deque([("", None if self._is_glob else "", frozenset[Rule](), str(self.root))])
        while folders:
            prefix, matched, inherited, boundary = folders.popleft()
            folder = self.root / prefix
            if (real := os.path.realpath(folder)) in seen:
                continue
            seen.add(real)
            try:
                contents = _contents(folder)
            except OSError as error:
                yield _Entry(prefix, "", frozenset({Rule(Firmness.ABSOLUTE, f"unreadable: {error.strerror}")}), None)
                continue
            for entry, status in contents:
                name = prefix + entry.name
                is_folder = stat.S_ISDIR(status.st_mode)
                is_match = bool(self._matches(name)) and (self._with_folders or not is_folder)
                is_sought = is_match or (is_folder and bool(self._may_hold(name)))
                if not is_sought and matched is None:
                    continue
                rules = inherited | self._exclusions.of(entry.path, status, is_folder=is_folder)
                if entry.name.startswith(".") and not is_sought:
                    rules |= {HIDDEN}
                inner = boundary
                if is_link := entry.is_symlink() or entry.is_junction():
                    target = os.path.realpath(entry.path)
                    rules |= self._of_target(Path(target), Path(boundary), is_folder=is_folder)
                    inner = boundary if Path(target).is_relative_to(boundary) else target
                if OWN_FILE in rules:  # so that one rule covers all files of a user whose umask is 077
                    rules -= {OWN_FOLDER}
                match = name if is_match else matched
                if is_folder and _firmness(rules) <= firmness:
                    (folders.append if is_link else folders.appendleft)((f"{name}/", match, rules, inner))
                else:
                    yield _Entry(name, match or "", rules, None if is_folder else status.st_size)

    def _of_target(self, target: Path, boundary: Path, *, is_folder: bool) -> set[Rule]:
        """The rules that exclude a link for its `target`. `boundary` is the root, or the last link that has left it."""
        firmness = Firmness.LINKED_FOLDER if is_folder else Firmness.LINKED_FILE
        if not target.is_relative_to(boundary):
            return {Rule(firmness, "a link that leaves the folder", boundary)}
        rules = set[Rule]()
        for path in (target, *target.parents)[: len(target.parts) - len(boundary.parts)]:
            rules |= self._exclusions.of(str(path), path.stat(), is_folder=is_folder or path != target)
            if path.name.startswith("."):
                rules.add(Rule(firmness, "a link to something hidden"))
        return rules


def _matcher(globs: Sequence[Sequence[str]]) -> Callable[[str], object]:
    """A test of whether a path with forward slashes matches one of the globs."""
    patterns = [glob.translate("/".join(parts), recursive=True, seps="/") for parts in globs]
    return re.compile("|".join(patterns) or "(?!)", re.IGNORECASE if os.name == "nt" else 0).match


def _contents(folder: Path) -> list[tuple[os.DirEntry[str], os.stat_result]]:
    """The regular files and the folders in `folder`, by name. Broken links are neither."""
    with os.scandir(folder) as found:
        entries = sorted((each for each in found if not _BOOKKEEPING.fullmatch(each.name)), key=lambda each: each.name)
    return [(entry, entry.stat()) for entry in entries if os.path.isfile(entry) or os.path.isdir(entry)]
