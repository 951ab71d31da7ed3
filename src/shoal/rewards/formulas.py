"""Compares formulas with the Math-Verify library. It must be called on the main thread."""

from __future__ import annotations

import _thread
import logging
import re
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import NoReturn

from shoal.utils.installation import install_command

LONGEST = 400
"""Characters of a formula. Longer ones are compared as text."""
DEADLINE_S = 5.0
"""A model may write a tower of powers. An answer that takes longer to compare is wrong."""


class _Overdue(BaseException):
    """The library catches every `Exception`."""


def are_equal(answer: str, reference: str) -> bool:
    """Whether two formulas in LaTeX have the same value."""
    if "".join(answer.split()) == "".join(reference.split()):
        return True
    if max(len(answer), len(reference)) > LONGEST:
        return False
    try:
        from math_verify import LatexExtractionConfig, parse, verify
    except ImportError as error:
        raise ImportError(f"formulas need the math-verify library: {install_command('hf')}") from error
    logging.getLogger("math_verify").setLevel(logging.ERROR)
    usual = LatexExtractionConfig()
    # Its units include h, t and ab, which may as well be variables.
    config = replace(usual, normalization_config=replace(usual.normalization_config, units=False))
    with suppress(_Overdue), _deadline():
        expected = parse(_in_box(reference), [config], parsing_timeout=0)
        actual = parse(_in_box(answer), [config], parsing_timeout=0)
        return verify(expected, actual, timeout_seconds=None)
    return False


def _in_box(formula: str) -> str:
    latex = re.sub(r"(?:√|(?<!\\)sqrt)(?:\(([^()]*)\)|(\w+))", r"\\sqrt{\1\2}", formula)
    return "$\\boxed{" + re.sub(r"π|(?<![\\a-z])pi\b", r"\\pi ", latex) + "}$"


@contextmanager
def _deadline() -> Iterator[None]:
    """The library's own timeouts start a process for each call on Windows."""

    def interrupt(*_: object) -> NoReturn:
        raise _Overdue

    previous = signal.signal(signal.SIGABRT, interrupt)
    timer = threading.Timer(DEADLINE_S, _thread.interrupt_main, (signal.SIGABRT,))
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        signal.signal(signal.SIGABRT, previous or signal.SIG_DFL)
