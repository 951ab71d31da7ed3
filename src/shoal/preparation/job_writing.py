"""Writes the settings that a command has chosen as a job file, with the reason for each value."""

from __future__ import annotations

import itertools
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.utils import limits, toml

ALIGNED = 60
"""A longer setting, such as a path in the cache, does not move the reasons of the others."""


@dataclass(frozen=True, slots=True)
class Setting:
    """A key of the job file with its value, and why it was chosen; no reason if the user gave it."""

    key: str
    value: Any
    reason: str = ""


def job_text(settings: Sequence[Setting], command: str = "finetune") -> str:
    """The job file, with each reason as a comment."""
    lines = [f"# Written by `shoal {command}`. To change a value, edit it and run `shoal train` on this file."]
    tables = dict.fromkeys(["", *(setting.key.partition(".")[0] for setting in settings if "." in setting.key)])
    for table in tables:
        if table:
            lines += ["", f"[{table}]"]
        for setting in settings:
            head, _, rest = setting.key.partition(".")
            if (head if rest else "") == table:
                lines.append(f"{rest or head} = {toml.inline(setting.value)}  # {setting.reason}".removesuffix("  # "))
    return "\n".join(lines) + "\n"


def write_job(settings: Sequence[Setting], command: str = "finetune") -> Path:
    """Write the job file into the working folder, named after the job. A file of that name is kept. If it has other
    values, and not only other comments, the new one gets a number.

    Raises:
        UserError: the folder cannot be written.
    """
    text = job_text(settings, command)
    name = next(setting.value for setting in settings if setting.key == "name")
    for number in itertools.count(1):
        path = Path(f"{name}.toml" if number == 1 else f"{name}-{number}.toml")
        try:
            with path.open("x", encoding="utf-8") as file:
                file.write(text)
            return path
        except FileExistsError:
            if _has_values_of(path, text):
                return path
        except OSError as error:
            raise UserError(
                f"cannot write here: {error.strerror}", file=str(path), hint="use another folder"
            ) from error
    raise AssertionError("itertools.count does not end")


def _has_values_of(path: Path, text: str) -> bool:
    with suppress(OSError, ValueError, RecursionError):
        if path.is_file() and path.stat().st_size <= limits.SETTINGS_BYTES:
            return tomllib.loads(path.read_text(encoding="utf-8")) == tomllib.loads(text)
    return False


def describe(settings: Sequence[Setting], file: Path) -> list[str]:
    """The chosen settings as aligned lines."""
    chosen = [(f"{each.key} = {toml.inline(each.value)}", each.reason) for each in settings if each.reason]
    width = max((len(line) for line, _ in chosen if len(line) <= ALIGNED), default=0)
    return [f"wrote {file}, with these choices:", *(f"  {line:<{width}}   {reason}" for line, reason in chosen)]
