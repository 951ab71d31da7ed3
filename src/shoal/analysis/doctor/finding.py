"""The result of one check."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from shoal.errors import UserError

State = Literal["ok", "note", "warn", "fail"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """The result of one check, printed as one line.

    Args:
        check: the check's name.
        state: ``"ok"``, ``"note"`` (for information), ``"warn"`` (a run may fail) or ``"fail"`` (a run will fail).
        text: what was observed.
        mend: the suggested fix; every ``"fail"`` and ``"warn"`` has one.
    """

    check: str
    state: State
    text: str
    mend: str = ""

    def line(self) -> str:
        return f"{self.state:<5} {self.check:<12} {self.text}{f'; {self.mend}' if self.mend else ''}"


def ok(check: str, text: str) -> Finding:
    return Finding(check=check, state="ok", text=text)


def note(check: str, text: str, hint: str = "") -> Finding:
    return Finding(check=check, state="note", text=text, mend=hint)


def warn(check: str, text: str, hint: str) -> Finding:
    return Finding(check=check, state="warn", text=text, mend=hint)


def fail(check: str, text: str, hint: str) -> Finding:
    return Finding(check=check, state="fail", text=text, mend=hint)


def from_error(check: str, error: UserError) -> Finding:
    """`error` as a failed check, with its hint as the fix."""
    return fail(check, str(error).removesuffix(f"; {error.hint}"), error.hint)
