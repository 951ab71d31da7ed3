"""What a template would lose of an answer's reasoning and tool calls is learned, or reported."""

import json

import pytest

from chat_styles import save_tokenizer
from shoal.data.chat import load_template
from shoal.data.tokenizer import load_tokenizer
from shoal.data.turns import Conversation, oddities, read_turns

QUESTION = {"role": "user", "content": "Why?"}
REASONED = {"role": "assistant", "content": "<think>Because</think>Yes"}
REMOVES_REASONING = (
    "{% for m in messages %}<|im_start|>{{ m.role }}:{{ m.content.split('</think>')[-1] }}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant:<think>\n{% endif %}"
)


def rendered(folder, style, messages, template=None):
    """The learned texts, and the notes."""
    save_tokenizer(folder, style)
    notes = []
    template = load_template(template, load_tokenizer(str(folder), folder), folder)
    parts = template.parts(Conversation(read_turns(messages)), notes)
    return [text for text, is_learned in parts if is_learned], notes


def calling(*arguments):
    return {"role": "assistant", "tool_calls": [{"name": "f", "arguments": each} for each in arguments]}


@pytest.mark.parametrize("last", [REASONED, {"role": "assistant", "content": "Yes", "reasoning": "Because"}])
def test_the_last_reasoning_is_learned_although_the_template_removes_it(tmp_path, last):
    (tmp_path / "own.jinja").write_text(REMOVES_REASONING)
    learned, _ = rendered(tmp_path, "qwen3", [QUESTION, REASONED, QUESTION, last], "own.jinja")
    assert learned == ["Yes<|im_end|>", "Because\n</think>\n\nYes<|im_end|>"]


def test_reasoning_in_tags_is_learned_in_the_templates_own_channel(tmp_path):
    text = "<|channel|>analysis<|message|>Because<|end|><|start|>assistant<|channel|>final<|message|>Yes<|return|>"
    assert rendered(tmp_path, "gpt-oss", [QUESTION, REASONED]) == ([text], [])


@pytest.mark.parametrize(("style", "is_lost"), [("gpt-oss", True), ("qwen3", False), ("gemma", False)])
def test_a_second_tool_call_is_learned_or_reported(tmp_path, style, is_lost):
    (learned,), notes = rendered(tmp_path, style, [QUESTION, calling({"city": "Oslo"}, {"city": "Lima"})])
    assert ("Lima" not in learned) == is_lost
    assert any("all but one tool call" in note for note in notes) == is_lost


def test_arguments_that_were_encoded_twice_are_decoded():
    arguments = {"city": "Oslo"}
    assert read_turns([calling(json.dumps(json.dumps(arguments)))]) == read_turns([calling(arguments)])
    assert oddities(read_turns([calling("{city: Oslo")])) == ["the arguments of a tool call are no JSON object"]
