"""A message that a chat template has rendered is parsed back, however its text is divided."""

import json
import random
from itertools import pairwise

import pytest

from chat_styles import STYLES, save_tokenizer
from shoal import data
from shoal.data.chat import load_template
from shoal.data.chat.jinja import Jinja
from shoal.data.chat.replies import MarkerParser, ParsedReply
from shoal.data.chat.reply_format import ReplyFormat
from shoal.data.chat.template import features_of
from shoal.data.chat.tool_calls import ToolCall
from shoal.data.records.template_usage import template_usage_of
from shoal.data.tokenizer import Bytes, load_tokenizer
from shoal.data.turns import Conversation

pytestmark = pytest.mark.system
QUESTION = {"role": "user", "content": "Which fish?"}
SCHEMA = {"type": "object", "properties": {"text": {"type": "string"}, "value": {"type": ["integer", "array"]}}}
TOOLS = [{"type": "function", "function": {"name": name, "parameters": SCHEMA}} for name in ("find", "sea.get-2")]
PIECES = ["cod", "12", " ", "\n", "<", "<thin", "</thin", "<tool_", "<|", '{"name": "', "}", "to", "ü魚", "\\", "```"]
RESPONSE_TEMPLATE = {
    "start_anchor": "<|im_start|>assistant\n",
    "fields": {
        "thinking": {"open": "<think>", "close": "</think>", "content": "text"},
        "tool_calls": {"open": "<tool_call>", "close": "</tool_call>", "content": "json", "repeats": True},
        "content": {"close": "<|im_end|>", "content": "text"},
    },
}


def template_in(folder, style, **settings):
    save_tokenizer(folder, style, **settings)
    return load_template(None, load_tokenizer(str(folder), folder), folder)


def random_message(rng, style):
    """One that the style has a place for."""

    def text():
        return "".join(rng.choices(PIECES, k=rng.randint(1, 6))).strip() or "a"

    def call():
        arguments = [("text", text()), ("value", rng.choice([7, [None, {"a": text()}]]))]
        return ToolCall(rng.choice(TOOLS)["function"]["name"], dict(rng.sample(arguments, rng.randint(0, 2))))

    has_lone_calls = style in ("llama3", "gpt-oss")
    calls = tuple(call() for _ in range(rng.choice([0, 1] if has_lone_calls else [0, 0, 1, 3])))
    answer = "" if calls and (has_lone_calls or rng.random() < 0.5) else text()
    reasoning = "" if (calls and style == "llama3") or rng.random() < 0.5 else text()
    return ParsedReply(answer, reasoning, calls)


def parse(template, pieces, prompt="", tools=TOOLS):
    parser = template.parser(prompt, tools)
    return ParsedReply.joined([*map(parser.feed, pieces), parser.finish()])


@pytest.mark.parametrize(
    ("style", "settings"), [*((style, {}) for style in STYLES), ("qwen3", {"response_template": RESPONSE_TEMPLATE})]
)
def test_a_rendered_message_is_parsed_back_from_any_division(tmp_path, style, settings):
    template = template_in(tmp_path, style, **settings)
    rng = random.Random(style)
    for _ in range(60):
        message = random_message(rng, style)
        variables = {"enable_thinking": bool(message.reasoning) or (style != "deepseek" and rng.random() < 0.5)}
        prompt = template.prompt(Conversation([QUESTION], TOOLS, variables))
        parts = template.parts(Conversation([QUESTION, message.as_turn()], TOOLS, variables))
        assert parts[0] == (prompt, False)
        text = parts[1][0].rstrip().removesuffix(STYLES[style][1]).removesuffix("<|call|>")
        cuts = sorted(rng.choices(range(len(text)), k=rng.randint(1, 12)))
        for pieces in ([text], text, [text[start:stop] for start, stop in pairwise([0, *cuts, None])]):
            assert parse(template, pieces, prompt) == message, text


@pytest.mark.parametrize("settings", [{}, {"response_template": RESPONSE_TEMPLATE}])
def test_unfinished_and_malformed_parts_are_kept(tmp_path, settings):
    template = template_in(tmp_path, "qwen3", **settings)
    call = 'So.\n<tool_call>\n{"name": "find", "arguments": {}}\n</tool_call>'
    assert parse(template, "<think>\nIt is 12") == ParsedReply(reasoning="It is 12")
    assert parse(template, call, tools=None) == ParsedReply(call)
    for broken in (call[:35], call.replace("{}", "{")):
        assert parse(template, f"<think>a</think>{broken}") == ParsedReply(broken, "a")


@pytest.mark.parametrize(
    ("notation", "is_read"),
    [("{{ c.name }} {{ c | tojson }}", True), ("{{ c.name }}{{ c.arguments.values() | list }}", False)],
)
def test_other_notations_are_read_or_known_to_be_unreadable(notation, is_read):
    calls = "{% for c in (m.tool_calls or []) | map(attribute='function') %}[CALL]" + notation + "{% endfor %}"
    turns = "{% for m in messages %}{{ m.role }}: {{ m.content }}" + calls + ";{% endfor %}"
    template = Jinja({"default": turns + "{{ 'assistant:' if add_generation_prompt }}"}, Bytes())
    assert template.reads_calls == is_read and parse(template, " Cod") == ParsedReply("Cod")
    reply = parse(template, '[CALL]find {"name": "find", "arguments": {}}' * 2)
    assert reply.tool_calls == ((ToolCall("find", {}),) * 2 if is_read else ())


@pytest.mark.parametrize("name", ["plain", "none"])
def test_the_built_in_templates_read_their_own_tags(tmp_path, name):
    template = load_template(name, Bytes(), tmp_path)
    message = ParsedReply("Cod.", "Hm.", (ToolCall("find", {"value": 1}),))
    text, _ = template.parts(Conversation([QUESTION, message.as_turn()], TOOLS))[-1]
    assert parse(template, text.removesuffix("\0")) == message


@pytest.mark.parametrize(
    ("argument", "value"),
    [
        ({"$ref": "#/$defs/Size"}, "1"),
        ({"anyOf": [{"$ref": "#/$defs/Size"}, {"type": "null"}]}, "1"),
        ({"allOf": [{"$ref": "#/$defs/Code"}]}, "1"),
        ({"oneOf": [{"const": "1"}, {"const": 2}]}, "1"),
        ({"enum": [1, "2"]}, 1),
        ({"$ref": "#/$defs/Loop"}, 1),
        ({"$ref": "#/$defs/Missing"}, 1),
    ],
)
def test_between_tags_the_whole_schema_tells_text_from_a_number(tmp_path, argument, value):
    known = {
        "Size": {"enum": ["1", "2"], "type": "string"},
        "Code": {"type": "string"},
        "Loop": {"$ref": "#/$defs/Loop"},
    }
    tools = [{"name": "f", "parameters": {"$defs": known, "properties": {"size": argument}}}]
    text = "<tool_call>\n<function=f>\n<parameter=size>\n1\n</parameter>\n</function>\n</tool_call>"
    assert parse(template_in(tmp_path, "qwen3.5"), [text], tools=tools).tool_calls == (ToolCall("f", {"size": value}),)


def test_text_is_passed_on_before_the_end(tmp_path):
    parser = template_in(tmp_path, "qwen3").parser("")
    parts = [parser.feed(text) for text in ("<think>\nHm", "\n</think>\n\nA <", "b")]
    assert parts == [ParsedReply(reasoning="Hm"), ParsedReply("A"), ParsedReply(" <b")]


def test_the_response_template_of_a_tokenizer_is_preferred(tmp_path):
    fields = RESPONSE_TEMPLATE["fields"] | {"thinking": {"open": "((", "close": "))", "content": "text"}}
    template = template_in(tmp_path, "qwen3", response_template=RESPONSE_TEMPLATE | {"fields": fields})
    if not hasattr(template.tokenizer.transformers, "get_response_parser"):
        pytest.skip("this version of transformers has no streaming parser")
    assert parse(template, "((Hm)) Cod") == ParsedReply("Cod", "Hm")


@pytest.mark.parametrize("style", [*STYLES, "plain"])
def test_an_exported_template_renders_as_shoal_does(tmp_path, style):
    tokenizer = save_tokenizer(tmp_path, "gemma" if style == "plain" else style)
    template = load_template("plain" if style == "plain" else None, load_tokenizer(str(tmp_path), tmp_path), tmp_path)
    call = ParsedReply(tool_calls=(ToolCall("find", '{"a": 1}' if style == "deepseek" else {"text": "ü"}),)).as_turn()
    result = {"role": "tool", "content": "cod"}
    turns = [QUESTION, call, result, result, ParsedReply("Cod.", "Hm.").as_turn(), QUESTION]
    variables = {"enable_thinking": False, "reasoning_effort": 'l"ow', "other": [None]}
    for system in ([], [{"role": "system", "content": "Swim."}]):
        conversation = Conversation([*system, *turns], TOOLS, variables)
        source = template.exported(template.source, "Swim." if system else None, variables, features_of(conversation))
        text = tokenizer.apply_chat_template(
            turns, tools=TOOLS, chat_template=source, add_generation_prompt=True, tokenize=False
        )
        assert text == template.prompt(conversation)


@pytest.mark.parametrize(
    ("setting", "every", "last", "variables"),
    [
        ("auto", {}, {}, {"enable_thinking": False}),
        ("auto", {}, {"reasoning": "Hm"}, {"enable_thinking": True}),
        ("auto", {}, {"answer": "<think>Hm</think>Cod"}, {"enable_thinking": True}),
        ("auto", {"chat_template_kwargs": {"enable_thinking": True, "a": 1}}, {}, {"enable_thinking": True, "a": 1}),
        ("auto", {}, {"chat_template_kwargs": {"a": 1}}, {"enable_thinking": False}),
        ({}, {}, {}, {}),
    ],
)
def test_thinking_follows_the_data(tmp_path, setting, every, last, variables):
    save_tokenizer(tmp_path / "model", "qwen3")
    records = [{"question": f"Q{number}", "answer": "Cod", **every} for number in range(4)]
    records[-1] |= last
    (tmp_path / "data.jsonl").write_text("\n".join(map(json.dumps, records)))
    options = {"sequence": 64, "held_out": 0, "args": {}, "base": tmp_path, "pack": False, "variables": setting}
    corpus = data.load(source="records", files=["data.jsonl"], tokenizer="model", **options)
    assert template_usage_of(corpus).variables == variables
    targets = corpus.train.batch([0])[1]
    assert ("<think>" in corpus.decode(targets[targets >= 0].tolist())) == variables.get("enable_thinking", True)


@pytest.mark.parametrize(
    ("prompt", "text", "reply"),
    [
        ("", "<think>\nYes", ParsedReply(reasoning="Yes")),
        ("<think>\n\n</think>\n\n", "<think>\nYes", ParsedReply("Yes")),
        ("<think>\n\n</think>\n\n", "<think>\nHm\n</think>\n\nYes", ParsedReply("Yes", "Hm")),
    ],
)
def test_with_thinking_off_a_stray_opening_does_not_swallow_the_answer(prompt, text, reply):
    for pieces in ([text], text):
        parser = MarkerParser(ReplyFormat(), prompt, ())
        assert ParsedReply.joined([*map(parser.feed, pieces), parser.finish()]) == reply
