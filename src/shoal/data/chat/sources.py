"""The Jinja source of a chat template: reading it from a file, fixing its date, and the function that renders it."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.utils.installation import install_command

_DATE = {"Y": "2024", "y": "24", "m": "07", "-m": "7", "B": "July", "b": "Jul", "d": "26", "-d": "26", "e": "26"}
_DATE |= {"A": "Friday", "a": "Fri", "F": "2024-07-26", "H": "00", "I": "12", "M": "00", "S": "00", "p": "AM"}
_FILLED = "".join(f" | replace('%{code}', '{text}')" for code, text in _DATE.items())
FIXED_DATE = "{% macro strftime_now(format) %}{{ format" + _FILLED + " }}{% endmacro %}\n"
"""Prepended to templates that use the date, so that tokens do not depend on the day of tokenisation."""
MOST_BYTES = 1 << 20
"""Size of a template file."""


def with_fixed_date(source: str) -> str:
    return FIXED_DATE + source if "strftime_now" in source and FIXED_DATE not in source else source


def read_template(name: str, base: Path) -> str:
    """The source in the template file `name`.

    Raises:
        UserError: it cannot be read, or is not a chat template.
    """

    def error(problem: str, hint: str) -> UserError:
        return UserError(problem, key="data.template", value=name, hint=hint)

    try:
        with (base / Path(name).expanduser()).open("rb") as file:
            content = file.read(MOST_BYTES + 1)
        encoding = "utf-16" if content.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig"
        source = "" if len(content) > MOST_BYTES else content.decode(encoding).replace("\r\n", "\n")
    except OSError as cause:
        hint = f'write "plain", "none" or the path of a Jinja file, relative to {base}'
        raise error(f"cannot be read ({cause.strerror})", hint) from cause
    except UnicodeError as cause:
        raise error("is not UTF-8", "save it as UTF-8") from cause
    if "messages" not in source or name.lower().endswith(".json"):
        hint = (
            f"name a Jinja file of at most {MOST_BYTES >> 20} MiB that renders `messages`, like a chat_template.jinja"
        )
        raise error("is not a chat template", hint)
    render = renderer()
    try:
        render(conversations=[], chat_template=source)
    except Exception as cause:  # Jinja's syntax errors, or `RecursionError`
        line = f"line {number}: " if (number := getattr(cause, "lineno", None)) else ""
        raise error(f"is not valid Jinja ({line}{' '.join(str(cause).split())[:200]})", "correct the file") from cause
    return source


@cache
def renderer() -> Any:
    try:
        from transformers.utils.chat_template_utils import render_jinja_template
    except ImportError as error:
        hint = install_command("hf") + ', or write template = "plain"'
        raise UserError("a chat template needs the transformers library", key="data.template", hint=hint) from error
    return render_jinja_template
