"""Turns a client's request into prompts. Every failure is a `Refusal` that names its parameter."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from shoal.core.constraints import Constraints
from shoal.core.prompts import Prompting
from shoal.data.chat.preambles import REASONING
from shoal.data.chat.reply_format import THINKING, ReplyFormat
from shoal.data.chat.tool_calls import Tools
from shoal.data.turns import SYSTEM, USER, Turn, oddities, read_turns
from shoal.inference.serving.grammars import Grammar
from shoal.inference.serving.parameters import (
    MOST_CHOICES,
    ChatParameters,
    Function,
    Parameters,
    Refusal,
    TextParameters,
    Tool,
    read_parameters,
)
from shoal.inference.serving.schemas import check_schema
from shoal.models.generation.decoding import Prompt

LOWEST_TEMPERATURE = 1e-4
"""A lower one takes the most likely token, since dividing by it could overflow."""
_SEEDS = 2**62


@dataclass(frozen=True, slots=True, kw_only=True)
class CompletionRequest:
    """A checked request.

    Args:
        prompts: one for each choice.
        prompting: reads the replies.
        stop: texts before which an answer ends.
        tools: None if the model is to call none.
    """

    prompts: Sequence[Prompt]
    prompt_tokens: int
    prompting: Prompting
    stop: Sequence[str]
    streams: bool
    streams_usage: bool
    tools: Tools | None = None
    parallel_calls: bool = True


def text_request(content: bytes, prompting: Prompting) -> CompletionRequest:
    parameters = read_parameters(content, TextParameters)
    prompting = replace(prompting, template=None)
    given: Any = parameters.prompt
    texts = [given] if isinstance(given, str) or isinstance(given[0], int) else given
    if len(texts) * (parameters.n or 1) > MOST_CHOICES:
        raise Refusal(400, f"a request can have at most {MOST_CHOICES} answers", "prompt")
    prompts = []
    for text in texts:
        ids = prompting.ids([Turn(role=USER, content=text)]) if isinstance(text, str) else text
        _check_tokens(ids, prompting, "prompt")
        with _blaming("prompt", "the prompt"):
            prompts.append(_prompt(parameters, prompting, ids))
    return _request(parameters, prompting, prompts)


def chat_request(content: bytes, prompting: Prompting, constraints: Constraints) -> CompletionRequest:
    parameters = read_parameters(content, ChatParameters)
    functions = _callable_functions(parameters, prompting)
    tools = json.loads(content)["tools"] if functions else ()  # with all their keys, in the client's order
    schema = _schema(parameters)
    with _blaming("response_format", "response_format:"):
        check_schema(schema or {})
    with _blaming("tools", "tools:"):
        for function in functions:
            check_schema(function.parameters or {})
    variables = _variables(parameters, prompting)
    with _blaming("messages", "the conversation"):
        prompt = _prompt(parameters, prompting, prompting.ids(_turns(parameters, prompting), tools, variables))
    if schema is not None or _must_call(parameters) or any(function.strict for function in functions):
        name = "tools" if schema is None else "response_format"
        with _blaming(name, f"{name}:"):
            markers = ReplyFormat() if prompting.template is None else prompting.template.reply_format
            grammar = Grammar(markers, prompting.tokenizer, constraints.vocabulary(prompt.stop))
            choices = _choices(grammar, markers, parameters, functions)
            text = prompting.tokenizer.decode(prompt.ids)
            prompt = replace(prompt, grammar=grammar.source(choices, text, may_reason=_reasons(prompting, variables)))
            constraints.check(prompt)
    request = _request(parameters, prompting, [prompt])
    return replace(request, tools=tools or None, parallel_calls=parameters.parallel_tool_calls is not False)


@contextmanager
def _blaming(parameter: str, subject: str) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise Refusal(400, f"{subject} {error}", parameter) from None


def _check_tokens(tokens: Iterable[int], prompting: Prompting, parameter: str) -> None:
    vocab = prompting.tokenizer.vocab
    if not all(0 <= token < vocab for token in tokens):
        raise Refusal(400, f"{parameter}: token ids must be between 0 and {vocab - 1}", parameter)


def _prompt(parameters: Parameters, prompting: Prompting, ids: Sequence[int]) -> Prompt:
    biases = parameters.logit_bias or {}
    _check_tokens(biases, prompting, "logit_bias")
    temperature = parameters.temperature or 0.0
    names = {"top_p", "top_k", "min_p", "repetition_penalty", "frequency_penalty", "presence_penalty"}
    return replace(
        prompting.prompt(ids, parameters.max_completion_tokens or parameters.max_tokens),
        temperature=temperature if temperature >= LOWEST_TEMPERATURE else 0.0,
        logit_bias=tuple(biases.items()),
        **parameters.model_dump(include=names, exclude_none=True),
    )


def _request(parameters: Parameters, prompting: Prompting, prompts: Sequence[Prompt]) -> CompletionRequest:
    first_seed = secrets.randbelow(_SEEDS) if parameters.seed is None else parameters.seed
    seeds = [(first_seed + choice) % _SEEDS for choice in range(parameters.n or 1)]
    return CompletionRequest(
        prompts=[replace(prompt, seed=seed) for prompt in prompts for seed in seeds],
        prompt_tokens=sum(len(prompt.ids) for prompt in prompts),
        prompting=prompting,
        stop=[parameters.stop] if isinstance(parameters.stop, str) else parameters.stop or [],
        streams=bool(parameters.stream),
        streams_usage=bool(parameters.stream_options and parameters.stream_options.include_usage),
    )


def _turns(parameters: ChatParameters, prompting: Prompting) -> list[Turn]:
    """The messages, after the system prompt of training unless they have one. An empty one is left out."""
    turns = read_turns(parameters.messages)
    if problems := oddities(turns):
        raise ValueError(f"cannot be read: {problems[0]}")
    if turns and turns[0]["role"] == SYSTEM:
        return prompting.with_system(turns[1:], turns[0]["content"])
    return prompting.with_system(turns)


def _variables(parameters: ChatParameters, prompting: Prompting) -> dict[str, Any]:
    """Those that the request sets. The template must read them, except that any can do without thinking."""
    template = prompting.template
    source = "" if template is None else template.source
    can_think = template is not None and template.can_think
    variables = dict(parameters.chat_template_kwargs or {})
    for name, value in variables.items():
        if name not in source and not (name == THINKING and (can_think or not value)):
            problem = f"chat_template_kwargs: the chat template does not read {name[:100]}; leave it out"
            raise Refusal(400, problem, "chat_template_kwargs")
    effort = parameters.reasoning_effort
    if effort is None:
        return variables
    if "reasoning_effort" in source:
        return {THINKING: effort != "none", "reasoning_effort": effort, **variables}
    if effort != "none":
        problem = 'reasoning_effort: the chat template has no levels of effort; write "none", or leave it out'
        raise Refusal(400, problem, "reasoning_effort")
    return {THINKING: False, **variables}


def _reasons(prompting: Prompting, variables: Mapping[str, Any]) -> bool:
    """Whether the model may begin with reasoning."""
    template = prompting.template
    is_able = template is not None and (template.renders(REASONING) or REASONING in prompting.usage.features)
    return bool({**prompting.usage.variables, **variables}.get(THINKING, is_able))


def _must_call(parameters: ChatParameters) -> bool:
    return parameters.tool_choice not in (None, "none", "auto")


def _callable_functions(parameters: ChatParameters, prompting: Prompting) -> list[Function]:
    choice = parameters.tool_choice
    functions = [] if choice == "none" else [tool.function for tool in parameters.tools or ()]
    if isinstance(choice, Tool):
        functions = [function for function in functions if function.name == choice.function.name]
    if _must_call(parameters) and not functions:
        raise Refusal(400, "tool_choice asks for a function that tools does not list", "tool_choice")
    if functions and not prompting.takes_tools:
        raise Refusal(400, "tools: the model has no chat template whose tool calls Shoal can read", "tools")
    return functions


def _schema(parameters: ChatParameters) -> Mapping[str, Any] | None:
    """That of the answer; None for free text."""
    form = parameters.response_format
    if form is None or form.type == "text":
        return None
    if form.type == "json_object":
        return {"type": "object"}
    if form.json_schema is None:
        raise Refusal(400, "response_format.json_schema is missing", "response_format")
    return form.json_schema.definition


def _choices(
    grammar: Grammar, markers: ReplyFormat, parameters: ChatParameters, functions: Sequence[Function]
) -> list[str]:
    """What the model may write after its reasoning."""
    schema = _schema(parameters)
    if not functions:
        return [grammar.json_answer(schema or {})]
    if markers.calls is None:
        raise ValueError("this model's tool calls cannot be enforced; use no strict, tool_choice or response_format")
    calls = grammar.calls(markers.calls, functions, parallel=parameters.parallel_tool_calls is not False)
    if _must_call(parameters):
        return [calls]
    return [calls, grammar.text_answer(markers.calls) if schema is None else grammar.json_answer(schema)]
