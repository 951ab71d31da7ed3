"""The parameters of OpenAI's chat completions and completions. Any other one is refused by name."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, StrictInt, ValidationError

from shoal.data.chat.tool_calls import NAME

MOST_CHOICES = 32
"""Answers to one request."""
_LABELS = ("model", "user", "metadata", "safety_identifier", "prompt_cache_key")
"""They ask for nothing. Any model's name is accepted, since there is only one model."""
_NEUTRAL: Mapping[str, Sequence[Any]] = {
    "add_generation_prompt": (True,),
    "best_of": (1,),
    "continue_final_message": (False,),
    "echo": (False,),
    "functions": ([],),
    "logprobs": (False,),
    "modalities": (["text"],),
    "response_format": ({"type": "text"},),
    "service_tier": ("auto", "default"),
    "store": (False,),
    "suffix": ("",),
    "tools": ([],),
    "top_logprobs": (0,),
}
"""Parameters that an endpoint may not support, with the values that change nothing."""
_Stop = Annotated[str, Field(min_length=1, max_length=1000)]
_Bias = Annotated[float, Field(ge=-100, le=100)]


class Refusal(Exception):
    """A request that is answered with an error."""

    def __init__(self, status: int, message: str, parameter: str | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.parameter = parameter

    def body(self) -> dict[str, Any]:
        kind = "server_error" if self.status >= 500 else "invalid_request_error"
        return {"error": {"message": str(self), "type": kind, "param": self.parameter, "code": None}}


class _StreamOptions(BaseModel, extra="forbid"):
    include_usage: bool | None = None
    include_obfuscation: Literal[False] | None = None


class Function(BaseModel):
    name: str = Field(pattern=f"^{NAME.pattern}$", max_length=128)
    parameters: dict[str, Any] | None = None
    strict: bool | None = None


class Tool(BaseModel):
    type: Literal["function"]
    function: Function


class _JsonSchema(BaseModel):
    definition: dict[str, Any] = Field(alias="schema")


class _ResponseFormat(BaseModel, extra="forbid"):
    type: Literal["text", "json_object", "json_schema"]
    json_schema: _JsonSchema | None = None


class Parameters(BaseModel):
    """Those of both endpoints."""

    model_config = ConfigDict(extra="allow", allow_inf_nan=False)
    max_tokens: int | None = Field(default=None, ge=1)
    max_completion_tokens: int | None = Field(default=None, ge=1)
    n: int | None = Field(default=None, ge=1, le=MOST_CHOICES)
    temperature: float | None = Field(default=None, ge=0, le=2)
    top_p: float | None = Field(default=None, ge=0, le=1)
    top_k: int | None = Field(default=None, ge=-1)
    min_p: float | None = Field(default=None, ge=0, le=1)
    repetition_penalty: float | None = Field(default=None, ge=0.01, le=100)
    frequency_penalty: float | None = Field(default=None, ge=-2, le=2)
    presence_penalty: float | None = Field(default=None, ge=-2, le=2)
    logit_bias: dict[int, _Bias] | None = Field(default=None, max_length=1024)
    seed: int | None = None
    stop: _Stop | Annotated[list[_Stop], Field(max_length=16)] | None = None
    stream: bool | None = None
    stream_options: _StreamOptions | None = None


class TextParameters(Parameters):
    prompt: str | Annotated[list[StrictInt] | list[str] | list[list[StrictInt]], Field(min_length=1)]


class ChatParameters(Parameters):
    messages: list[dict[str, Any]] = Field(min_length=1)
    tools: list[Tool] | None = Field(default=None, max_length=128)
    tool_choice: Literal["none", "auto", "required"] | Tool | None = None
    parallel_tool_calls: bool | None = None
    response_format: _ResponseFormat | None = None
    reasoning_effort: str | None = None
    chat_template_kwargs: dict[str, Any] | None = None


def read_parameters[P: Parameters](content: bytes, kind: type[P]) -> P:
    """Raises `Refusal` if one is missing, wrong or not supported."""
    try:
        parameters = kind.model_validate_json(content)
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        path = [str(part) for part in first["loc"]]
        is_nested = path and path[0] in ("tools", "response_format", "stream_options")
        place = ".".join(path if is_nested else path[:1]) or "the request"
        raise Refusal(400, f"{place[:100]}: {first['msg']}", next(iter(path), None)) from None
    for name, value in (parameters.model_extra or {}).items():
        if value is not None and name not in _LABELS and value not in _NEUTRAL.get(name, ()):
            raise Refusal(400, f"{name[:100]} is not supported; leave it out", name[:100])
    return parameters
