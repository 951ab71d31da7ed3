"""Rewards for colours.jsonl, with the signature of TRL."""

import random
import re
from typing import Any

END_TOKEN = 2
"""Of SmolLM2."""


def matches(completions: list[Any], completion_ids: list[list[int]], pattern: list[str], **_: Any) -> list[float]:
    """The same as the built-in reward "pattern"."""
    rewards = []
    for completion, ids, expression in zip(completions, completion_ids, pattern, strict=True):
        text = completion if isinstance(completion, str) else completion[0]["content"]
        is_match = re.fullmatch(expression, text.strip(), re.DOTALL) is not None
        rewards.append(float(is_match and ids[-1] == END_TOKEN))
    return rewards


def shuffled(completion_ids: list[list[int]], **columns: Any) -> list[float]:
    """A control that teaches nothing. An evaluation has one answer per prompt, so it gets the true reward."""
    rewards = matches(completion_ids=completion_ids, **columns)
    return random.Random(str(completion_ids)).sample(rewards, len(rewards))
