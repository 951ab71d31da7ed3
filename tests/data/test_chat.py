"""Conversations by the template that came with a tokenizer."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest

from shoal import data
from shoal.data.chat import load_template
from shoal.data.chat.jinja import Jinja
from shoal.data.tokenizer import load_tokenizer
from shoal.data.turns import Conversation, Turn
from shoal.errors import Notice, UserError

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


def test_a_token_that_overlaps_a_learned_part_is_learned(folder: Path) -> None:
    tokenizer = load_tokenizer("tokenizer.json", folder)
    ids, learned = tokenizer.marked([("a ", False), ("fü<|im_end|>", True), ("b", False)])
    assert [tokenizer.decode([i]) for i in ids[[0, 1, -2, -1]]] == ["a", " f", "<|im_end|>", "b"]
    assert learned.tolist() == [False, True, True, True, True, False]


def load(folder: Path, records: list[Any] | None = None, **given: Any) -> Any:
    (folder / "a.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records or ()))
    table = {"source": "records", "files": ["a.jsonl"], "tokenizer": ".", "sequence": 200, "held_out": 0.0}
    return data.load(**table | given, args={}, base=folder)


def texts(corpus: Any) -> list[str]:
    parts = (example.texts[""] for example in corpus.examples(9))
    return ["".join(f"{{{text}}}" if learned else text for text, learned in each) for each in parts]


def add_beginning(folder: Path) -> int:
    """Let the tokenizer put a token before every text, and return its id."""
    made = tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json"))
    begin = ("<|endoftext|>", made.token_to_id("<|endoftext|>"))
    made.post_processor = tokenizers.processors.TemplateProcessing(single="<|endoftext|> $A", special_tokens=[begin])
    made.save(str(folder / "tokenizer.json"))
    return begin[1]


def test_every_text_and_window_begins_with_the_tokenizers_token_once(folder: Path) -> None:
    begin, records = add_beginning(folder), [{"text": "abc"}, {"text": "<|endoftext|>abc"}, {"messages": TURNS[2:]}]
    assert texts(load(folder, records)) == [
        *["<|endoftext|>{abc<|im_end|>}"] * 2,
        "<|endoftext|>user:\nSure?\n\nassistant:\n{Yes.<|im_end|>}",
    ]
    (folder / "a.txt").write_text("abcdefg")
    files = load(folder, source="files", files=["a.txt"], sequence=4)
    for corpus in (files, load(folder, [{"text": "abcdefg"}], sequence=4, pack=False)):
        inputs, targets = corpus.train.batch([0, 1])
        assert inputs[:, 0].tolist() == [begin, begin] and inputs[:, 1:].equal(targets[:, :-1])
        assert corpus.decode(targets.flatten().tolist()) == "abcdefg<|im_end|>"


@pytest.mark.parametrize("name", ["plain", "none"])
def test_the_built_in_templates_export_as_jinja(folder: Path, name: str) -> None:
    add_beginning(folder)
    tokenizer: Any = load_tokenizer(".", folder)
    made = load_template(name, tokenizer, folder)
    ids, learned = made.encode(Conversation(TURNS[:3]), generation_prompt=True)
    how = {"chat_template": made.source, "add_generation_prompt": True}
    assert ids.tolist() == tokenizer.transformers.apply_chat_template(TURNS[:3], **how)["input_ids"]
    assert not learned.any()


@pytest.mark.parametrize("blocks", [False, True])
def test_a_template_file_and_answers_that_are_only_context(folder: Path, blocks: bool) -> None:
    answer = "{{ m.content | upper }}<|im_end|>"
    answer = f"{{% generation %}}{answer}{{% endgeneration %}}" if blocks else answer
    source = "{% for m in messages %}{% if m.role == 'user' %}Q:{{ m.content }} A:{% else %}#{% endif %}{% endfor %}"
    (folder / "mine.jinja").write_text(source.replace("#", answer), encoding="utf-8-sig")
    messages = [*TURNS[2:], TURNS[2], {**TURNS[3], "weight": 0}, *TURNS[2:]]
    with pytest.warns(Notice, match="would be read back with another text"):
        corpus = load(folder, [{"messages": messages}], template="mine.jinja")
    assert texts(corpus) == ["Q:Sure? A:{YES.<|im_end|>}Q:Sure? A:YES.<|im_end|>Q:Sure? A:{YES.<|im_end|>}"]


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        (None, "cannot be read"),
        ("Hello", "is not a chat template"),
        ("\n{% for m in messages %}", r"is not valid Jinja \(line 2"),
    ],
)
def test_an_unusable_template_file_is_named(folder: Path, source: str | None, problem: str) -> None:
    if source is not None:
        (folder / "mine.jinja").write_text(source)
    with pytest.raises(UserError, match=f"data.template: {problem}.*mine.jinja"):
        load(folder, [{"messages": TURNS}], template="mine.jinja")


def test_what_a_template_would_drop_is_written_as_text_or_named(folder: Path) -> None:
    (folder / "chat_template.jinja").write_text(CHATML.replace("in messages", "in messages if m.role != 'system'"))
    call = {"role": "assistant", "tool_calls": [{"name": "f"}]}
    with pytest.warns(Notice) as notices:
        (text,) = texts(load(folder, [{"system": "Be brief.", "messages": [TURNS[2], call]}]))
    assert text.endswith('{<tool_call>\n{"name": "f", "arguments": {}}\n</tool_call><|im_end|>\n}')
    assert [str(notice.message).split(": ")[2] for notice in notices] == [
        "tool calls written as text, since the chat template has no place for them (a.jsonl, record 1)",
        "the chat template leaves out the text of system messages (a.jsonl, record 1)",
    ]


def test_a_tokenizer_without_a_tokenizer_json(folder: Path) -> None:
    tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json")).model.save(str(folder))
    (folder / "tokenizer.json").unlink()
    (folder / "tokenizer_config.json").write_text('{"tokenizer_class": "GPT2Tokenizer"}')
    corpus = load(folder, [{"prompt": "a", "completion": " f?"}], template="none")
    assert texts(corpus) == ["a{ f?<|endoftext|>}"] and corpus.encode(" f") == [256]


UNTRIMMED = """{% for m in messages %}{{ m.role }} {1}: {{ m.content }}{{ eos_token }}{% endfor %}
{%- if add_generation_prompt %}assistant {1}: {% endif %}"""
OPENS_THINKING = CHATML.replace("assistant\\n' }}{% endif %}", "assistant\\n<think>\\n' }}{% endif %}")
MARKED = """{% for m in messages %}{{ m.role }}: {% if m.role == 'assistant' %}{% generation %}{{ m.content | upper }}
{%- endgeneration %}{% else %}{{ m.content }}{% endif %}{% endfor %}
{%- if add_generation_prompt %}assistant: {% endif %}"""


@pytest.mark.parametrize("source", [CHATML, THINKING, UNTRIMMED, OPENS_THINKING, MARKED])
def test_a_reused_pattern_gives_the_parts_that_a_search_finds(folder: Path, source: str) -> None:
    template = Jinja({"default": source}, load_tokenizer(str(folder), folder))
    pieces = ["a", "B", " ", "\n", "{0}", "<think>\n", "</think>", "<|im_end|>", "<|im_", "assistant", "ü"]
    draw = random.Random(0)
    for _ in range(100):
        roles = ["user", "assistant"] * draw.randint(1, 2)
        turns = [Turn(role=role, content="".join(draw.choices(pieces, k=draw.randint(1, 3)))) for role in roles]
        notes: tuple[list[str], list[str]] = [], []
        assert template.parts(Conversation(turns), notes[0]) == template._located_parts(Conversation(turns), notes[1])
        assert notes[0] == notes[1]
    assert any(template._patterns.values()) == (source != OPENS_THINKING)


def test_records_in_batches_get_the_tokens_of_single_ones(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "chat_template.jinja").write_text(CHATML)
    records = [
        {"text": f"f {n}"} if n % 7 == 0 else {"prompt": f"{n} f", "completion": " f" * (n % 5)} for n in range(300)
    ]
    (folder / "data.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    corpora = []
    for samples in (1, 100):
        monkeypatch.setenv("XDG_CACHE_HOME", str(folder / f"cache-{samples}"))
        monkeypatch.setattr("shoal.data.records.spool.BATCH_SAMPLES", samples)
        with pytest.warns(Notice, match="missing or empty"):
            corpora.append(
                data.load(
                    source="records",
                    files=["data.jsonl"],
                    tokenizer=str(folder),
                    sequence=64,
                    held_out=0.1,
                    args={},
                    base=folder,
                )
            )
    assert corpora[0].digest() == corpora[1].digest()
    assert corpora[0].examples(5, held_out=True) == corpora[1].examples(5, held_out=True)
