"""A miniature Llama that learns from rewards, and reward functions that work or fail in every way."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from task_jobs import Case

PROMPTS = [
    {"prompt": [{"role": "user", "content": f"name a {'very ' * n}{kind}"}], "answer": answer, "level": n}
    for n in range(5)
    for kind, answer in (("fish", "cod"), ("tree", "oak"))
]
REWARDS = """
import os

def letters(completions, level, **kwargs):
    "Constant for some prompts, and without a value for some answers."
    texts = [messages[0]["content"] for messages in completions]
    return [1.0 if n < 2 else None if len(text) % 3 == 0 else len(text) / 10 for text, n in zip(texts, level)]

async def named(prompts, completions, completion_ids, answer, level, trainer_state, log_extra, log_metric):
    log_metric("tokens", len(completion_ids[0]))
    return [1.0 if n > 1 and word in each[0]["content"] else None for each, word, n in zip(completions, answer, level)]

def brief(completion_ids, **kwargs):
    return [-len(ids) - ids[0] / 100 for ids in completion_ids]

def constant(completions, **kwargs):
    return [0.0] * len(completions)

def solved(completion_ids, trainer_state, **kwargs):
    return brief(completion_ids) if trainer_state.global_step < 2 else constant(completion_ids)

def runs(completions, **kwargs):
    for messages in completions:
        if "```python" in messages[0]["content"]:
            exec(messages[0]["content"].partition("```python")[2].partition("```")[0])
    return constant(completions)

def fragile(completion_ids, trainer_state, **kwargs):
    if trainer_state.global_step == 2 and not os.path.exists(__file__ + ".repaired"):
        raise KeyError("unit")
    return brief(completion_ids)
"""


def write(folder: Path, *rewards: str, **keys: Any) -> Path:
    """The job's file, with these functions of `REWARDS`. In `keys`, ``__`` stands for a dot."""
    (folder / "scores.py").write_text(REWARDS)
    defaults = {
        "model__adapt__name": "lora",
        "grpo__rewards": [f"scores:{name}" for name in rewards],
        "grpo__group": 4,
        "grpo__max_tokens": 5,
        "batch__size": 4,
        "compress__name": "none",
    }
    return Case("llama", "grpo", None, PROMPTS).write(folder, **defaults | keys)
