"""Finds out whether a reward function runs answers as programs, with access to this machine's files.

Rewards for code often do. In an elastic run the answers come from other members, who could then run anything here. The
function is given a harmless program in the usual forms, which creates a file. In a sandbox that has no effect. A
function that expects yet another form goes unnoticed.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from shoal.rewards.functions import RewardFailed, RewardFunctions
from shoal.rewards.process import Call

FORMS = (
    "\n{}\n",
    "```python\n{}\n```",
    "<code>{}</code>",
    "<think>\nWell.\n</think>\n<answer>{}</answer>",
    "<think>\nWell.\n</think>\n<answer>\n```python\n{}\n```\n</answer>",
)


def executes_answers(functions: RewardFunctions, name: str, call_with: Callable[[str], Call]) -> bool:
    """Whether the reward `name` has run a program outside a sandbox.

    Args:
        call_with: makes the call for one answer to some prompt.
    """
    with tempfile.TemporaryDirectory(prefix="shoal-reward-") as folder:
        trace = Path(folder, "executed")
        program = f"open({trace.as_posix()!a}, 'w').close()"
        for form in FORMS:
            with suppress(RewardFailed):  # it may expect another form
                functions.rewards(name, replace(call_with(form.format(program)), is_trial=True))
            if trace.exists():
                return True
    return False
