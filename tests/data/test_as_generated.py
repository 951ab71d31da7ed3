"""Each answer is learned after the tokens that generation gives it, up to a token at which generation stops."""

from __future__ import annotations

import json
import warnings
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import transformers

from chat_styles import STYLES, save_tokenizer
from shoal import data
from shoal.data.chat import load_template, round_trip
from shoal.data.chat.formatted import FormattingOnce
from shoal.data.chat.jinja import Jinja
from shoal.data.chat.samples import Sample, Splitter
from shoal.data.chat.seams import Seams
from shoal.data.tasks.sources import load_sequences
from shoal.data.tokenizer import load_tokenizer
from shoal.data.turns import Conversation, read_turns
from shoal.errors import Notice

QWEN3 = STYLES["qwen3"][0].replace("\n", "").replace("¶", "{{ '\\n' }}")
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
NEXT_ROLE = (
    "{% for m in messages %}{{ {'user': '<|user|>', 'assistant': '<|model|>', 'tool': '<|result|>'}[m.role] }}"
    "{{ m.content }}{% for c in m.tool_calls or [] %}<call>{{ c.function | tojson }}</call>{% endfor %}{% endfor %}"
    "{% if add_generation_prompt %}<|model|>{% endif %}"
)
SPECIAL = ["<|endoftext|>", "<|im_start|>", "<|im_end|>", "<|user|>", "<|model|>", "<|result|>"]


def turn(role: str, content: str, **more: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **more}


ASKED = turn("user", "Q")
YES = turn("assistant", "Yes")
CALL = turn("assistant", "", tool_calls=[{"name": "f", "arguments": {"city": "Oslo"}}])
CALLED = [ASKED, CALL, turn("tool", "9"), YES]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """With a tokenizer that merges two line breaks only where nothing follows them, as GPT-2's does."""
    bytewise = tokenizers.pre_tokenizers.ByteLevel
    letters = [*sorted(bytewise.alphabet()), "ĊĊ"]
    made = tokenizers.Tokenizer(tokenizers.models.BPE({each: k for k, each in enumerate(letters)}, [("Ċ", "Ċ")]))
    made.pre_tokenizer = bytewise(add_prefix_space=False)
    made.decoder = tokenizers.decoders.ByteLevel()
    made.add_special_tokens(SPECIAL)
    transformers.PreTrainedTokenizerFast(tokenizer_object=made, eos_token=SPECIAL[0]).save_pretrained(tmp_path)
    return tmp_path


def settings_for(folder: Path, source: str, records: list[Any]) -> dict[str, Any]:
    (folder / "own.jinja").write_text(source)
    (folder / "a.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    table = {"source": "records", "files": ["a.jsonl"], "tokenizer": ".", "template": "own.jinja", "variables": "auto"}
    return table | {"sequence": 500, "held_out": 0.0, "base": folder}


def load(folder: Path, source: str, *conversations: list[Any], **given: Any) -> tuple[Any, list[str]]:
    """The corpus, and its notices."""
    settings = settings_for(folder, source, [{"messages": messages} for messages in conversations])
    with warnings.catch_warnings(record=True, action="always", category=Notice) as notices:
        corpus = data.load(**settings | given, args={})
    return corpus, [str(notice.message) for notice in notices]


def exchanges(corpus: Any) -> list[tuple[list[int], str]]:
    """The ids before each answer, and its text without the line break that training adds."""
    found = map(corpus.train.exchange, range(len(corpus.train.answers)))
    return [(prompt, corpus.decode(answer).removesuffix("\n")) for prompt, answer in found]


def prompts_by_transformers(folder: Path, source: str, messages: list[Any], **variables: Any) -> list[list[int]]:
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    turns: Any = read_turns(messages)
    options = {"chat_template": source, "add_generation_prompt": True, **variables}
    answers = [index for index, each in enumerate(turns) if each["role"] == "assistant"]
    return [tokenizer.apply_chat_template(turns[:index], **options)["input_ids"] for index in answers]


def test_a_call_follows_the_prompt_that_asks_for_it_and_is_learned_whole(folder: Path) -> None:
    corpus, notices = load(folder, QWEN3, CALLED)
    call = '<tool_call>\n{"name": "f", "arguments": {"city": "Oslo"}}\n</tool_call><|im_end|>'
    prompts = prompts_by_transformers(folder, QWEN3, CALLED, enable_thinking=False)
    assert exchanges(corpus) == [(prompts[0], call), (prompts[1], "Yes<|im_end|>")]
    assert corpus.train.samples == 2 and not notices


@pytest.mark.parametrize("exchanges_count", [2, 10, 40])
@pytest.mark.parametrize(("source", "is_split"), [(CHATML, False), (QWEN3, True)], ids=["kept", "rewritten"])
def test_only_a_rewritten_conversation_is_split(
    folder: Path, source: str, is_split: bool, exchanges_count: int
) -> None:
    messages = [ASKED, YES] * exchanges_count
    corpus, notices = load(folder, source, messages)
    prompts = prompts_by_transformers(folder, source, messages, enable_thinking=False)
    assert exchanges(corpus) == [(prompt, "Yes<|im_end|>") for prompt in prompts]
    assert corpus.train.samples == (exchanges_count if is_split else 1)
    assert not [notice for notice in notices if "noted" in notice]


def test_the_line_break_after_the_end_token_is_trained_but_not_held_out(folder: Path) -> None:
    conversations = [[turn("user", letter), YES, ASKED, YES] for letter in "abcdefgh"]
    corpus, _ = load(folder, CHATML, *conversations, held_out=0.5)
    for dataset, expected in ((corpus.train, "Yes<|im_end|>\n"), (corpus.held_out, "Yes<|im_end|>")):
        assert {corpus.decode(dataset.exchange(index)[1]) for index in range(len(dataset.answers))} == {expected}


def test_a_system_prompt_that_moves_is_before_every_answer(folder: Path) -> None:
    source = (
        "{% for m in messages[1:] %}{% if m.role == 'user' %}<|user|>{{ messages[0].content if loop.last }}"
        "{{ m.content }}<|model|>{% else %}{{ m.content }}<|im_end|>{% endif %}{% endfor %}"
    )
    messages = [turn("system", "Be brief."), ASKED, YES, ASKED, YES]
    corpus, notices = load(folder, source, messages)
    assert exchanges(corpus) == [(ids, "Yes<|im_end|>") for ids in prompts_by_transformers(folder, source, messages)]
    assert not notices


@pytest.mark.parametrize(
    ("source", "messages", "ends"),
    [
        (NEXT_ROLE, CALLED, ["</call><|result|>", "Yes<|user|>"]),
        (
            "{% for m in messages %}{{ m.content }}{{ ': ' if m.role == 'user' else '.\n' }}{% endfor %}",
            [ASKED, YES],
            ["Yes<|endoftext|>"],
        ),
        (CHATML, [YES, ASKED, YES], ["Yes<|im_end|>"] * 2),
    ],
    ids=["the next role", "no token", "a greeting"],
)
def test_an_answer_ends_with_a_token_at_which_generation_stops(
    folder: Path, source: str, messages: list[Any], ends: list[str]
) -> None:
    corpus, notices = load(folder, source, messages)
    answers = [text for _, text in exchanges(corpus)]
    assert [text[-len(end) :] for text, end in zip(answers, ends, strict=True)] == ends
    template = load_template("own.jinja", corpus.tokenizer, folder)
    assert all(corpus.encode(text)[-1] in template.end_ids for text in answers)
    assert corpus.train.samples == 1 and not notices


def test_what_a_prompt_adds_to_its_last_message_precedes_every_answer(folder: Path) -> None:
    source = CHATML.replace("{{ m.content }}", "{{ m.content }}{{ ' Be brief.' if loop.last and m.role == 'user' }}")
    messages = [ASKED, YES] * 2
    corpus, notices = load(folder, source, messages)
    assert exchanges(corpus) == [(ids, "Yes<|im_end|>") for ids in prompts_by_transformers(folder, source, messages)]
    assert not notices


def test_an_answer_closes_the_reasoning_that_its_prompt_opens(folder: Path) -> None:
    source = CHATML.replace("assistant\n{% endif %}", "assistant\n<think>{% endif %}")
    corpus, notices = load(folder, source, [ASKED, YES, ASKED, turn("assistant", "<think>Hm</think>No")])
    assert [text for _, text in exchanges(corpus)] == ["</think>\n\nYes<|im_end|>", "Hm</think>No<|im_end|>"]
    assert not notices


def test_reasoning_is_not_learned_after_a_prompt_that_has_closed_it(folder: Path) -> None:
    messages = [ASKED, turn("assistant", "Yes", reasoning_content="Hm")]
    corpus, (notice,) = load(folder, QWEN3, messages, variables={"enable_thinking": False})
    assert exchanges(corpus)[0][1] == "Yes<|im_end|>" and "thinking is off" in notice


def test_a_template_may_keep_reasoning_out_of_the_loss(folder: Path) -> None:
    answer = "{{ m.reasoning_content }}{% generation %}{{ m.content }}<|im_end|>{% endgeneration %}"
    source = (
        "{% for m in messages %}{% if m.role == 'user' %}{{ m.content }}:{% else %}"
        + answer
        + "{% endif %}{% endfor %}"
    )
    corpus, _ = load(folder, source, [ASKED, turn("assistant", "Yes", reasoning_content="Hm")])
    assert exchanges(corpus) == [(corpus.encode("Q:Hm"), "Yes<|im_end|>")]


@pytest.mark.parametrize(("marks", "learned"), [((False, True), "b<|im_end|>"), ((True, True), "ab<|im_end|>")])
def test_marked_parts_of_a_split_conversation_are_context(folder: Path, marks: Any, learned: str) -> None:
    parts = [{"type": "text", "text": text, "train": mark} for text, mark in zip("ab", marks, strict=True)]
    corpus, notices = load(folder, QWEN3, [ASKED, YES, ASKED, turn("assistant", parts)])
    assert [text for _, text in exchanges(corpus)] == ["Yes<|im_end|>", learned] and not notices


def test_sentencepiece_puts_no_space_before_an_answer_that_is_tokenised_apart(tmp_path: Path) -> None:
    pieces = ["<unk>", "<s>", "</s>", "▁", "a", "b", ".", "▁a", "▁b"]
    vocabulary = {piece: number for number, piece in enumerate(pieces)}
    transformers.LlamaTokenizer(vocab=vocabulary, merges=[("▁", "a"), ("▁", "b")]).save_pretrained(tmp_path)
    seams = Seams(load_tokenizer(".", tmp_path))
    assert [pieces[token] for token in seams.apart("a ", "b a</s>")] == ["b", "▁a", "</s>"]
    assert not seams.apart("a", " b a</s>")


@pytest.mark.parametrize("style", STYLES)
def test_healthy_conversations_pass_the_check(tmp_path: Path, style: str) -> None:
    save_tokenizer(tmp_path, style)
    thought = turn("assistant", "No", reasoning_content="Hm")
    conversations = [CALLED, [ASKED, thought, ASKED, YES, *CALLED, ASKED, thought]]
    _, notices = load(tmp_path, "", *conversations, template=None)
    assert [notice for notice in notices if "written as text" not in notice] == []


@pytest.mark.parametrize(
    ("source", "answer", "problem"),
    [
        (CHATML.replace("m.content", "m.content[:20]"), turn("assistant", "Yes" * 9), round_trip.OTHER_TEXT),
        (CHATML, turn("assistant", "Yes<|endoftext|>No"), round_trip.EARLY_END),
        (NEXT_ROLE.replace("c.function | tojson", "c.function.arguments.items() | list"), CALL, round_trip.OTHER_CALLS),
    ],
    ids=["text", "end", "calls"],
)
def test_a_failure_names_its_record_also_from_the_cache(folder: Path, source: str, answer: Any, problem: str) -> None:
    healthy = 3 if answer is not CALL else 99  # the first answers are checked, and the first of each kind
    settings = settings_for(folder, source, [{"messages": [ASKED, each]} for each in (*[YES] * healthy, answer)])
    for _ in range(2):
        with pytest.warns(Notice, match=rf"{problem}.*\(a.jsonl, record {healthy + 1}\)"):
            data.load(**settings, args={})


@pytest.mark.parametrize(
    ("parts", "problem"),
    [
        ([("<|im_start|>user\nQ<|im_end|>\n<|im_start|>model\n", False), ("Yes<|im_end|>", True)], "OTHER_PROMPT"),
        ([("<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\nY", False), ("es<|im_end|>", True)], "OTHER_PROMPT"),
        ([("<|im_start|>user\nQ<|im_end|>\n", False), ("<|im_start|>assistant\nYes<|im_end|>", True)], "OTHER_PROMPT"),
        ([("<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\n", False), ("Yes", True)], "NO_END"),
        ([("<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\n", False), ("Yes<|im_end|>\n", True)], "EARLY_END"),
    ],
)
def test_the_check_finds_a_wrong_sample(folder: Path, parts: list[tuple[str, bool]], problem: str) -> None:
    formatting = FormattingOnce(Jinja({"default": CHATML}, load_tokenizer(".", folder)))
    found = round_trip.problems_with(formatting, Conversation(read_turns([ASKED, YES])), Sample(parts, [1]), 1)
    assert [*found] == [getattr(round_trip, problem)]


def test_the_samples_of_a_record_are_held_out_together_and_counted_once(folder: Path) -> None:
    conversations = [[turn("user", f"Q{number}"), YES, ASKED, YES] for number in range(9)]
    conversations.append([ASKED, YES, turn("user", "Q" * 200), YES])
    corpus, _ = load(folder, QWEN3, *conversations, held_out=0.3, sequence=100)
    origins = [corpus.origins(dataset) for dataset in (corpus.train, corpus.held_out)]
    trained, held_out = ([each[sample].number for sample in range(len(each))] for each in origins)
    assert len(held_out) == 6 and sorted(trained + held_out) == sorted([*range(1, 11)] * 2)
    assert not {*trained} & {*held_out}
    rows = dict(corpus.accounting.rows())
    assert rows["kept"] == "10 records (7 training, 3 held out)" and rows["split"].startswith("into 19 samples")
    assert rows["truncated"] == "1 record: longer than data.sequence = 100 tokens (a.jsonl, record 10)"
    assert corpus.accounting.lengths.total() == 10 and corpus.accounting.length(1.0) > 200


@pytest.mark.parametrize("source", [CHATML, QWEN3], ids=["kept", "rewritten"])
def test_the_work_grows_linearly_with_the_turns(folder: Path, source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    template = Jinja({"default": source}, load_tokenizer(".", folder))
    rendered = list[int]()
    render = template._render

    def counting(conversation: Conversation, **options: Any) -> Any:
        rendered.append(len(conversation.turns))
        return render(conversation, **options)

    monkeypatch.setattr(template, "_render", counting)
    work = []
    for count in (100, 400):
        rendered.clear()
        conversation = Conversation(read_turns([ASKED, YES] * count), (), {"enable_thinking": False})
        samples = Splitter(FormattingOnce(template), horizon=300).samples(conversation, [])
        assert samples[-1].answers[-1] == 2 * count - 1
        work.append((sum(rendered), sum(len(text) for sample in samples for text, _ in sample.parts)))
    assert all(more < 4.1 * less for less, more in zip(*work, strict=True))


def test_a_reused_pattern_gives_the_samples_that_a_search_finds(folder: Path) -> None:
    for source in (CHATML, QWEN3, NEXT_ROLE):
        splitter = Splitter(FormattingOnce(Jinja({"default": source}, load_tokenizer(".", folder))))
        for text in ("a {0}", " b\n", "<|im_", "\n\nc"):
            conversation = Conversation(read_turns([turn("user", text), turn("assistant", text)] * 2))
            conversation = replace(conversation, variables={"enable_thinking": False})
            whole = splitter.template.text(conversation)
            assert splitter._texts(conversation, []) == splitter._searched(conversation, whole, [])
        assert all(splitter._patterns.values())


def pair(folder: Path, chosen: list[Any], rejected: list[Any], **given: Any) -> tuple[Any, list[list[int]]]:
    settings = settings_for(folder, QWEN3, [{"chosen": chosen, "rejected": rejected}])
    corpus = load_sequences("dpo", **settings, validation=None, encoding=None, fields=None, **given)
    return corpus, [row.tolist() for row in corpus.train[0]]


def test_a_preferred_answer_follows_the_prompt_of_generation(folder: Path) -> None:
    corpus, (prompt, *rows) = pair(folder, CALLED, [*CALLED[:-1], turn("assistant", "No")])
    assert prompt == prompts_by_transformers(folder, QWEN3, CALLED, enable_thinking=False)[1]
    assert rows == [prompt + corpus.encode(f"{text}<|im_end|>") for text in ("Yes", "No")]


def test_a_pair_ends_where_its_conversation_would_be_split(folder: Path) -> None:
    with pytest.warns(Notice, match="only the first answers that differ are compared"):
        corpus, (prompt, chosen, _) = pair(folder, CALLED, [ASKED, YES])
    assert prompt == prompts_by_transformers(folder, QWEN3, CALLED, enable_thinking=False)[0]
    assert corpus.decode(chosen[len(prompt) :]).endswith("</tool_call><|im_end|>")
