"""Token ids and loss masks equal those of TRL's SFTTrainer, on the chat templates that TRL ships.

Beside the differences in docs/reference/data.md, these are deliberate:

* Shoal keeps a prompt's tokens where its last characters would tokenise differently before the answer.
* It does not learn text after the end token, and never has a beginning or an end token twice.
* It parses tool arguments that are a JSON string, which some templates would quote again.
* It keeps `data.sequence` + 1 tokens of a record, since the last is only a target.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from shoal import data
from shoal.data.chat import load_template
from shoal.data.packing import BEGINS, IGNORE
from shoal.data.text import TextCorpus
from shoal.data.tokenizer import load_tokenizer
from shoal.data.turns import Conversation, read_turns

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::shoal.errors.Notice")]
transformers = pytest.importorskip("transformers")
if (_TRL := find_spec("trl")) is None:
    pytest.skip("needs trl", allow_module_level=True)
TEMPLATES = Path(str(_TRL.origin)).parent / "chat_templates"
ENDS = {
    "qwen3": "<|im_end|>",
    "qwen2_5": "<|im_end|>",
    "smollm2": "<|im_end|>",
    "llama3_1": "<|eot_id|>",
    "gemma3": "<eos>",
    "phi3": "<|endoftext|>",
    "mistral": "</s>",
}
"""Template → the end-of-text token of its model."""
_CONTROL = re.compile(r"<[|｜][^<>\s]+[|｜]>|</?(?:s|think|tool_call|tool_response|\w+_of_turn)>|\[/?[A-Z_]{4,}\]")


def turn(role: str, content: str, **more: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **more}


ASKED, ANSWER = turn("user", "Is a cod a tree? y/n"), turn("assistant", "n")
AGAIN = [turn("user", "What is it, then?"), turn("assistant", "A fish, the cod 🐟.")]
PLACE = {"type": "object", "properties": {"sea": {"type": "string", "description": "Where"}}, "required": ["sea"]}
TOOLS = [{"type": "function", "function": {"name": "count", "description": "Count fish", "parameters": PLACE}}]
CALL = {"type": "function", "function": {"name": "count", "arguments": {"sea": "North"}}}
CALLED = [turn("assistant", "", tool_calls=[CALL]), turn("tool", "12", name="count"), turn("assistant", "Twelve.")]
CHATS = [
    {"messages": [ASKED, ANSWER]},
    {"messages": [turn("system", "Be brief."), ASKED, ANSWER]},
    {"messages": [ASKED, ANSWER, *AGAIN, ASKED, ANSWER]},
]
COMPLETIONS = [
    {"prompt": [ASKED], "completion": [ANSWER]},
    {"prompt": [ASKED, ANSWER, AGAIN[0]], "completion": AGAIN[1:]},
]
TOOL_CHATS = [{"messages": [ASKED, *CALLED], "tools": TOOLS}, {"messages": [ASKED, *CALLED, *AGAIN], "tools": TOOLS}]


def save_tokenizer(folder: Path, template: str, end: str) -> Path:
    """A small BPE tokenizer with the template's special tokens. It adds a beginning-of-text token."""
    import tokenizers as library

    source = (TEMPLATES / f"{template}.jinja").read_text(encoding="utf-8")
    made = library.Tokenizer(library.models.BPE())
    words = library.pre_tokenizers.Split(library.Regex(r"\n+| ?\w+| ?[^\s\w]+"), "isolated")  # as Llama's and Qwen's
    letters = library.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    made.pre_tokenizer = library.pre_tokenizers.Sequence([words, letters])
    made.decoder = library.decoders.ByteLevel()
    special = list(dict.fromkeys(["<begin>", end, *_CONTROL.findall(source)]))
    alphabet = library.pre_tokenizers.ByteLevel.alphabet()
    trainer = library.trainers.BpeTrainer(special_tokens=special, initial_alphabet=alphabet, show_progress=False)
    made.train_from_iterator([json.dumps([CHATS, TOOL_CHATS]), "user assistant\n\n"], trainer)
    made.post_processor = library.processors.TemplateProcessing(single="<begin> $A", special_tokens=[("<begin>", 0)])
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=made, bos_token="<begin>", eos_token=end)
    tokenizer.chat_template = source
    tokenizer.save_pretrained(folder / "tokenizer")
    return folder / "tokenizer"


def by_shoal(folder: Path, records: list[Any], template: str | None = None) -> list[tuple[list[int], list[int]]]:
    """The ids and labels of each record."""
    (folder / "records.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    how = {"sequence": 4096, "held_out": 0.0, "args": {}, "base": folder, "template": template}
    corpus = data.load(source="records", files=["records.jsonl"], tokenizer="tokenizer", **how)
    assert isinstance(corpus, TextCorpus) and corpus.vocab
    marks, ids = np.divmod(corpus.rows.train.astype(np.int64), corpus.vocab)
    starts = np.flatnonzero(marks >= BEGINS)[1:]
    rows = zip(np.split(ids, starts), np.split(np.where(marks == 0, ids, IGNORE), starts), strict=True)
    return [(ids.tolist(), labels.tolist()) for ids, labels in rows]


def by_trl(folder: Path, records: list[Any], **settings: Any) -> list[tuple[list[int], list[int]]]:
    """The same from the trainer's prepared dataset. The first token is never a target."""
    import datasets
    import trl

    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "tokenizer")
    config = transformers.GPT2Config(vocab_size=len(tokenizer), n_layer=1, n_embd=4, n_head=1, n_positions=8)
    arguments = trl.SFTConfig(str(folder), max_length=None, use_cpu=True, bf16=False, report_to="none", **settings)
    dataset = datasets.Dataset.from_list(records, on_mixed_types="use_json")
    model = transformers.GPT2LMHeadModel(config)
    trainer = trl.SFTTrainer(model, arguments, train_dataset=dataset, processing_class=tokenizer)
    rows: Any = trainer.train_dataset
    return [(row["input_ids"], [IGNORE, *row["labels"][1:]]) for row in rows]


def learned(folder: Path, rows: list[tuple[list[int], list[int]]]) -> Iterator[str]:
    """Each row as text, with what is learned in braces, for readable failures."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "tokenizer")
    for ids, labels in rows:
        pieces = zip(tokenizer.convert_ids_to_tokens(ids), labels, strict=True)
        yield " ".join(piece if label == IGNORE else f"{{{piece}}}" for piece, label in pieces)


def assert_equal(folder: Path, records: list[Any], template: str | None = None, **settings: Any) -> None:
    theirs = by_trl(folder, records, **settings)
    ours = by_shoal(folder, records, template)
    assert list(learned(folder, ours)) == list(learned(folder, theirs))
    assert ours == theirs and len(ours) == len(records)


def test_texts_and_plain_completions(tmp_path: Path) -> None:
    save_tokenizer(tmp_path, "qwen3", "<|im_end|>")
    assert_equal(tmp_path, [{"text": "A cod is a fish."}, {"text": " Ended already.\n<|im_end|>"}])
    assert_equal(tmp_path, [{"prompt": "A cod is a", "completion": " fish."}], "none")
    pairs = [{"prompt": "A cod is a ", "completion": "fish."}, {"prompt": "A fi", "completion": "sh"}]
    encode = load_tokenizer("tokenizer", tmp_path).encode
    for pair, (ids, labels) in zip(pairs, by_shoal(tmp_path, pairs, "none"), strict=True):
        prompt, answer = encode("<begin>" + pair["prompt"]), encode(pair["completion"] + "<|im_end|>")
        assert (ids, labels) == (prompt + answer, [IGNORE] * len(prompt) + answer)


def test_the_first_word_after_the_beginning_token_as_sentencepiece_has_it(tmp_path: Path) -> None:
    pieces = ["<unk>", "<s>", "</s>", "▁", "a", "b", "▁a"]
    vocabulary = {piece: number for number, piece in enumerate(pieces)}
    tokenizer = transformers.LlamaTokenizer(vocab=vocabulary, merges=[("▁", "a")], add_bos_token=True)
    tokenizer.save_pretrained(tmp_path / "tokenizer")
    assert by_shoal(tmp_path, [{"text": "ab"}])[0][0] == [1, 6, 5, 2]
    assert_equal(tmp_path, [{"text": "ab a"}])
    assert_equal(tmp_path, [{"prompt": "ab", "completion": " a"}], "none")


@pytest.mark.parametrize("name", ENDS)
def test_conversational_completions(tmp_path: Path, name: str) -> None:
    save_tokenizer(tmp_path, name, ENDS[name])
    assert_equal(tmp_path, COMPLETIONS)


@pytest.mark.parametrize("name", ["qwen2_5", "smollm2", "llama3_1", "gemma3", "mistral"])
def test_conversations_by_the_models_own_template(tmp_path: Path, name: str) -> None:
    """TRL replaces it by a copy with generation blocks; Shoal finds the same spans without them."""
    save_tokenizer(tmp_path, name, ENDS[name])
    assert_equal(tmp_path, CHATS, assistant_only_loss=True)
    if name in ("qwen2_5", "llama3_1"):
        assert_equal(tmp_path, TOOL_CHATS, assistant_only_loss=True)


@pytest.mark.parametrize("name", ["qwen3", "phi3", "llama3_1"])
def test_conversations_by_a_template_with_generation_blocks(tmp_path: Path, name: str) -> None:
    save_tokenizer(tmp_path, name, ENDS[name])
    file = str(TEMPLATES / f"{name}_training.jinja")
    assert_equal(tmp_path, CHATS, file, assistant_only_loss=True)
    if name != "phi3":
        assert_equal(tmp_path, TOOL_CHATS, file, assistant_only_loss=True)
    assert_equal(tmp_path, COMPLETIONS, file, assistant_only_loss=True)


def test_reasoning_and_template_variables(tmp_path: Path) -> None:
    save_tokenizer(tmp_path, "qwen3", "<|im_end|>")
    thoughts = [turn("assistant", "n", reasoning_content="It swims."), turn("assistant", "<think>It swims.</think>n")]
    for thought in thoughts:
        assert_equal(tmp_path, [{"messages": [ASKED, thought]}], assistant_only_loss=True)
    assert_equal(tmp_path, [{**COMPLETIONS[0], "chat_template_kwargs": {"enable_thinking": False}}])


THOUGHT = [ASKED, turn("assistant", "<think>Hm.</think> \nn"), AGAIN[0], turn("assistant", "<think>So.</think>Cod.")]


@pytest.mark.parametrize(
    ("name", "messages", "answers"),
    [
        ("qwen3", THOUGHT, [" \nn<|im_end|>\n", "<think>\nSo.\n</think>\n\nCod.<|im_end|>\n"]),
        ("qwen3_5_think", THOUGHT, [" \nn<|im_end|>\n", "So.\n</think>\n\nCod.<|im_end|>\n"]),
        ("deepseekv3", THOUGHT, [" \nn<｜end▁of▁sentence｜>", "So.\n</think>\n\nCod.<｜end▁of▁sentence｜>"]),
        ("glm5_3", CHATS[2]["messages"][:4], ["</think>n<|user|>", f"</think>{AGAIN[1]['content']}"]),
        ("smolvlm", [ASKED, ANSWER], [" n<end_of_utterance>\n"]),
        ("gptoss", [ASKED, ANSWER] * 2, [f"<|channel|>final<|message|>n<|{end}|>" for end in ("end", "return")]),
    ],
)
def test_templates_that_reformat_answers(tmp_path: Path, name: str, messages: list[Any], answers: list[str]) -> None:
    """Here TRL trains on an edited template, and Shoal on the model's own."""
    template = load_template(None, load_tokenizer(str(save_tokenizer(tmp_path, name, "</s>")), tmp_path), tmp_path)
    notes = list[str]()
    assert [
        text for text, is_learned in template.parts(Conversation(read_turns(messages)), notes) if is_learned
    ] == answers
    assert ("the chat template leaves out some reasoning" in notes) == (messages is THOUGHT)


def test_a_published_tokenizer(tmp_path: Path) -> None:
    transformers.AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct").save_pretrained(
        tmp_path / "tokenizer"
    )
    assert_equal(tmp_path, CHATS, assistant_only_loss=True)
    assert_equal(tmp_path, [{"text": "  A cod,\n\n 123 cods."}])
