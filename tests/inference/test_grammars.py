"""Under the grammar of a request, even random logits give a reply in the format that it asks for."""

import json

import pytest
import torch

from chat_styles import STYLES, save_tokenizer
from shoal.core.constraints import Constraints
from shoal.core.prompts import Prompting
from shoal.data.chat import load_template
from shoal.data.chat.replies import ParsedReply
from shoal.data.chat.tool_calls import ToolCall
from shoal.data.tokenizer import load_tokenizer
from shoal.data.turns import Conversation
from shoal.inference.serving.requests import chat_request
from shoal.models.generation.sampling import Answer, TokenSampler, draw_tokens

pytestmark = [pytest.mark.system, pytest.mark.parametrize("style", STYLES)]
QUESTION = {"role": "user", "content": "Which fish?"}
PROPERTIES = {"fish": {"enum": ["cod", "eel"]}, "count": {"type": "integer", "minimum": 1, "maximum": 2}}
SCHEMA = {"type": "object", "properties": PROPERTIES, "required": [*PROPERTIES], "additionalProperties": False}
VALID = [{"fish": fish, "count": count} for fish in ("cod", "eel") for count in (1, 2)]
FORMAT = {"type": "json_schema", "json_schema": {"name": "catch", "schema": SCHEMA}}
TOOLS = [
    {"type": "function", "function": {"name": name, "parameters": schema, "strict": True}}
    for name, schema in (("count", SCHEMA), ("find", {"type": "object", "properties": {"text": {"type": "string"}}}))
]


@pytest.fixture
def prompting(tmp_path, style):
    save_tokenizer(tmp_path, style)
    tokenizer = load_tokenizer(str(tmp_path), tmp_path)
    template = load_template(None, tokenizer, tmp_path)
    ends = (*tokenizer.end, *tokenizer.encode(template.reply_format.call_end))
    return Prompting(tokenizer=tokenizer, template=template, translates=False, ends=ends, context=4096)


def constrained(prompting, intended=None, **fields):
    """The reply of a model with random logits, or of one that tries to write the message `intended`."""
    variables = {"enable_thinking": bool(intended and intended.reasoning)}
    constraints = Constraints(lambda: prompting.tokenizer)
    body = {"messages": [QUESTION], "chat_template_kwargs": {} if variables["enable_thinking"] else variables, **fields}
    request = chat_request(json.dumps(body).encode(), prompting, constraints)
    (prompt,) = request.prompts
    favourites = []
    if intended is not None:
        ids, learned = prompting.template.encode(Conversation([QUESTION, intended.as_turn()], TOOLS, variables))
        favourites = ids[learned].tolist()
    sampler = TokenSampler(prompt, (), None)
    sampler.constraint = constraints.of(prompt)
    generator = torch.Generator().manual_seed(0)
    tokens = []
    while not prompt.ending(tokens):
        logits = torch.rand(prompting.tokenizer.vocab + 3, generator=generator)
        logits[[*prompt.stop]] += 1
        logits[favourites[len(tokens) : len(tokens) + 1]] += 3
        tokens += draw_tokens([Answer(sampler, tokens, 0)], logits[None])
        assert not sampler.problem
    return prompting.reply(prompt.ids, tokens, request.tools)


def test_a_schema_and_a_named_tool_are_enforced(prompting):
    assert json.loads(constrained(prompting, response_format=FORMAT).answer) in VALID
    choice = {"type": "function", "function": {"name": "count"}}
    (call,) = constrained(prompting, tools=TOOLS, tool_choice=choice, parallel_tool_calls=False).tool_calls
    assert call.name == "count" and call.arguments in VALID
    wrong = ParsedReply(tool_calls=(ToolCall("count", {"fish": "cod", "count": 7}),))
    assert constrained(prompting, wrong, tools=TOOLS).tool_calls[0].arguments in VALID


def test_valid_replies_and_their_reasoning_are_left_alone(prompting, style):
    reasoning = "It is <b>, not {a}." if prompting.template.renders("reasoning") else ""
    answer = ParsedReply(json.dumps(VALID[0]), reasoning)
    call = ParsedReply("", reasoning, (ToolCall("find", {"text": "a <b>\nc"}),))
    for message in (answer, call):
        assert constrained(prompting, message, response_format=FORMAT, tools=TOOLS) == message
    for message in (ParsedReply("A cod.", reasoning), call):
        assert constrained(prompting, message, tools=TOOLS) == message
    if style not in ("llama3", "gpt-oss"):
        twice = ParsedReply("", reasoning, call.tool_calls * 2)
        assert constrained(prompting, twice, tools=TOOLS, tool_choice="required") == twice


def test_an_enumeration_behind_a_reference_is_enforced(prompting):
    schema = {**SCHEMA, "properties": {"size": {"$ref": "#/$defs/Size"}}, "required": ["size"]}
    schema["$defs"] = {"Size": {"enum": ["1", "2"], "type": "string"}}
    tools = [{"type": "function", "function": {"name": "count", "parameters": schema, "strict": True}}]
    (call,) = constrained(prompting, tools=tools, tool_choice="required", parallel_tool_calls=False).tool_calls
    assert call.arguments in ({"size": "1"}, {"size": "2"})
