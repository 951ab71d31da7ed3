"""Conversations by the template that came with a tokenizer."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from shoal.data.chat import load_template
from shoal.data.tokenizer import load_tokenizer
from shoal.data.turns import Conversation, Turn

tokenizers = pytest.importorskip("tokenizers")
pytest.importorskip("transformers")

CHATML = """{% for m in messages %}{{ '<|im_start|>' + m.role + '\\n' }}{{ m.content.strip() + '<|im_end|>\\n' }}
{%- endfor %}{%- if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"""
THINKING = """{{ bos_token }}{% for m in messages %}
{%- if m.role == 'assistant' and loop.last %}{{ '<|im_start|>assistant\\n<think>\\n\\n</think>\\n\\n' + m.content }}
{%- elif m.role == 'system' %}{{ raise_exception('no system here') }}
{%- else %}{{ '<|im_start|>' + m.role + '\\n' + m.content }}{% endif %}{{ '<|im_end|>\\n' }}{% endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"""
TURNS = [
    Turn(role="user", content="assistant?"),
    Turn(role="assistant", content="assistant"),
    Turn(role="user", content="Sure?"),
    Turn(role="assistant", content="Yes."),
]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """What a tokenizer with ChatML's tokens is saved as."""
    library = tokenizers
    made = library.Tokenizer(library.models.BPE(vocab=_alphabet(), merges=[("Ġ", "f")]))
    made.pre_tokenizer = library.pre_tokenizers.ByteLevel(add_prefix_space=False)
    made.decoder = library.decoders.ByteLevel()
    made.add_special_tokens(["<|endoftext|>", "<|im_start|>", "<|im_end|>"])
    made.save(str(tmp_path / "tokenizer.json"))
    about = {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": "<|endoftext|>", "eos_token": "<|im_end|>"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(about))
    return tmp_path


def _alphabet() -> dict[str, int]:
    letters = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    return {letter: place for place, letter in enumerate([*letters, "Ġf"])}


def shown(folder: Path, turns: list[Turn], template: str | None = None) -> str:
    """The learned parts in braces."""
    path = folder / "tokenizer.json"
    made = load_template(template, load_tokenizer(str(path), folder), folder)
    return "".join(f"{{{text}}}" if learned else text for text, learned in made.parts(Conversation(turns)) if text)


def test_a_template_that_asks_for_the_date_gets_the_same_on_every_day(folder: Path) -> None:
    (folder / "chat_template.jinja").write_text("{{ 'Today: ' + strftime_now('%d %b %Y %H:%M') }}" + CHATML)
    assert shown(folder, TURNS).startswith("Today: 26 Jul 2024 00:00<|im_start|>user")


def test_what_an_answer_is_and_what_ends_it_is_learned(folder: Path) -> None:
    (folder / "chat_template.jinja").write_text(CHATML)
    assert shown(folder, TURNS) == (
        "<|im_start|>user\nassistant?<|im_end|>\n<|im_start|>assistant\n{assistant<|im_end|>\n}"
        "<|im_start|>user\nSure?<|im_end|>\n<|im_start|>assistant\n{Yes.<|im_end|>\n}"
    )
    assert shown(folder, TURNS[:2], "plain") == "user:\nassistant?\n\nassistant:\n{assistant<|endoftext|>}"


def test_a_template_may_treat_the_last_answer_in_its_own_way(folder: Path) -> None:
    settings = json.loads((folder / "tokenizer_config.json").read_text())
    (folder / "tokenizer_config.json").write_text(json.dumps({**settings, "chat_template": THINKING}))
    assert shown(folder, TURNS) == (
        "<|endoftext|><|im_start|>user\nassistant?<|im_end|>\n<|im_start|>assistant\n{assistant<|im_end|>\n}"
        "<|im_start|>user\nSure?<|im_end|>\n<|im_start|>assistant\n{<think>\n\n</think>\n\nYes.<|im_end|>\n}"
    )
    with pytest.raises(ValueError, match=r"does not fit the chat template \(no system here"):
        shown(folder, [*TURNS, Turn(role="system", content="7")])


def test_a_token_that_lies_in_two_parts_belongs_to_the_later(folder: Path) -> None:
    tokenizer = load_tokenizer("tokenizer.json", folder)
    ids, learned = tokenizer.marked([("a ", False), ("fü<|im_end|>", True), ("b", False)])
    assert [tokenizer.decode([i]) for i in ids[[0, 1, -2, -1]]] == ["a", " f", "<|im_end|>", "b"]
    assert learned.tolist() == [False, True, True, True, True, False]
