"""The server's protocol and limits, with the official client and a stand-in for the model."""

import asyncio
import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import openai
import pytest
from openai.lib.streaming.chat import ChatCompletionStreamState

from chat_styles import STYLES, save_tokenizer
from shoal.core.constraints import Constraints
from shoal.core.prompts import Prompting
from shoal.data.chat import load_template
from shoal.data.tokenizer import Bytes, load_tokenizer
from shoal.errors import LACKS_MEMBERS, UserError
from shoal.inference.serving import grammars, listening, scheduler, server
from shoal.models.generation.sampling import Prompt
from shoal.processes.answerer import Answerer
from shoal.processes.mailbox import NoAnswer
from shoal.runtime.loop.chat_session import Reply
from shoal.utils import grammar_trial

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore:deprecated")]  # the client calls completions so
ANSWER = "Süß, a cod."
KEY = "0123456789abcdef"
PAGE = "http://localhost:3000"
TOOLS = [{"type": "function", "function": {"name": "find"}}]
QUESTION = [{"role": "user", "content": "name a fish"}]


class Model(Answerer):
    """Writes `text`, a byte at a time. Prompts that are `held` only wait; `fails_after` tokens, its pool is gone."""

    def __init__(self):
        self.batches = []
        self.text = ANSWER
        self.held = ()
        self.reason = "the members are loading"
        self.fails_after = None
        self.closed = threading.Event()

    def advance(self):
        threading.Event().wait(0.005)

    def submit(self, prompts):
        self.batches.append(prompts)
        try:
            while bytes(prompts[0].ids) in self.held:
                yield Reply(waiting=self.reason)
                yield None
            for index, prompt in enumerate(prompts):
                tokens = [*self.text.encode(), 0][: prompt.max_tokens]
                for count, token in enumerate(tokens, 1):
                    if count == self.fails_after:
                        raise NoAnswer("b failed during the answer")
                    yield Reply(index=index, token=token, ending=prompt.ending(tokens[:count]))
        finally:
            self.closed.set()

    def last_prompt(self):
        return bytes(self.batches[-1][-1].ids).decode()


@asynccontextmanager
async def serving(model, key=None):
    template = load_template("plain", Bytes(), Path())
    prompting = Prompting(
        tokenizer=Bytes(), template=template, translates=False, ends=(0,), context=400, system="Swim."
    )
    with listening.listen("127.0.0.1", 0, key) as listener, scheduler.Scheduler(model) as queue:
        runner = await server.Server("fish", prompting, queue, key, lambda text: None, {PAGE}).start(listener)
        try:
            async with openai.AsyncOpenAI(base_url=listening.url_of(listener), api_key=KEY, max_retries=0) as client:
                yield client
        finally:
            await runner.cleanup()


def run(check, model=None, key=None):
    model = model or Model()

    async def main():
        async with asyncio.timeout(60), serving(model, key) as client:
            await check(client, model)

    asyncio.run(main())


async def until(condition):
    while not condition():  # noqa: ASYNC110 - another thread changes it
        await asyncio.sleep(0.005)


@pytest.mark.parametrize(
    ("options", "text", "reason"),
    [
        ({}, ANSWER, "stop"),
        ({"max_tokens": 3}, "Sü", "length"),
        ({"stop": ["a cat", " cod"]}, "Süß, a", "stop"),
        ({"stop": ".."}, ANSWER, "stop"),
    ],
)
def test_whole_and_streamed_answers_are_equal(options, text, reason):
    async def check(client, model):
        chat = await client.chat.completions.create(model="any", messages=QUESTION, **options)
        assert (chat.choices[0].message.content, chat.choices[0].finish_reason, chat.model) == (text, reason, "fish")
        assert chat.usage.prompt_tokens == len(model.last_prompt())
        async with client.chat.completions.stream(
            model="any", messages=QUESTION, stream_options={"include_usage": True}, **options
        ) as stream:
            chunks = [event.chunk async for event in stream if event.type == "chunk"]
        assert "".join(chunk.choices[0].delta.content for chunk in chunks[:-1]) == text
        assert (chunks[-2].choices[0].finish_reason, chunks[-1].usage) == (reason, chat.usage)
        whole = await client.completions.create(model="any", prompt="A fish:", **options)
        pieces = await client.completions.create(model="any", prompt=["A fish:"], stream=True, **options)
        assert "".join([piece.choices[0].text async for piece in pieces]) == whole.choices[0].text == text
        assert model.last_prompt() == "A fish:"

    run(check)


def test_the_system_prompt_of_training_is_the_default():
    async def check(client, model):
        assert [each.id async for each in client.models.list()] == [(await client.models.retrieve("fish")).id]
        for given, expected in ((None, "Swim."), ("Dive.", "Dive.")):
            system = [{"role": "developer", "content": [{"type": "text", "text": given}]}] if given else []
            await client.chat.completions.create(model="fish", messages=system + QUESTION, temperature=0.5, seed=-1)
            assert [text for text in ("Swim.", "Dive.") if text in model.last_prompt()] == [expected]
        assert (model.batches[-1][0].temperature, model.batches[-1][0].seed) == (0.5, 2**62 - 1)

    run(check)


def test_requests_that_cannot_be_answered_name_their_parameter():
    picture = [
        {"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "image_url", "image_url": {"url": "a"}}]}
    ]
    cases = [
        ({"messages": []}, "messages"),
        ({"messages": [{"content": "a"}]}, "messages"),
        ({"messages": [{"role": "assitant", "content": "a"}]}, "messages"),
        ({"messages": picture}, "messages"),
        ({"messages": [{"role": "user", "content": "a" * 400}]}, "messages"),
        ({"max_tokens": 0}, "max_tokens"),
        ({"temperature": -1}, "temperature"),
        ({"stop": ""}, "stop"),
        ({"n": 33}, "n"),
        ({"logprobs": True}, "logprobs"),
        ({"logit_bias": {"256": 1}}, "logit_bias"),
        ({"reasoning_effort": "high"}, "reasoning_effort"),
        ({"tools": [{"type": "web_search"}]}, "tools"),
        ({"tool_choice": "required"}, "tool_choice"),
        ({"tools": TOOLS, "tool_choice": {"type": "function", "function": {"name": "other"}}}, "tool_choice"),
        ({"response_format": {"type": "json_schema"}}, "response_format"),
        ({"response_format": {"type": "json_schema", "json_schema": {"schema": {"type": "fish"}}}}, "response_format"),
        ({"extra_body": {"chat_template_kwargs": {"depth": 1}}}, "chat_template_kwargs"),
        ({"extra_body": {"continue_final_message": True}}, "continue_final_message"),
        ({"extra_body": {"temprature": 1}}, "temprature"),
    ]

    async def check(client, model):
        for options, parameter in cases:
            with pytest.raises(openai.BadRequestError) as refused:
                await client.chat.completions.create(**{"model": "fish", "messages": QUESTION} | options)
            assert refused.value.param == parameter
        with pytest.raises(openai.APIStatusError) as refused:
            await client.completions.create(model="fish", prompt="a" * server.REQUEST_BYTES)
        assert refused.value.status_code == 413 and not model.batches

    run(check)


@pytest.mark.parametrize(
    ("key", "headers", "content", "status"),
    [
        (None, {}, "{", 400),
        (None, {"Host": "example.org"}, None, 403),
        (None, {"Content-Type": "text/plain"}, None, 415),
        (KEY, {}, None, 401),
        (KEY, {"Authorization": f"Bearer {KEY}0"}, None, 401),
        (KEY, {"Authorization": f"Bearer {KEY}", "Host": "example.org"}, None, 200),
    ],
)
def test_only_local_programs_and_holders_of_the_key_are_answered(key, headers, content, status):
    async def check(client, model):
        options = {
            "headers": {"Content-Type": "application/json"} | headers,
            "data": content or json.dumps({"prompt": "a"}),
        }
        async with aiohttp.request("POST", f"{client.base_url}completions", **options) as response:
            assert response.status == status and ("error" in await response.json()) == (status != 200)

    run(check, key=key)


def test_an_open_address_needs_a_key_and_a_busy_port_is_named():
    with pytest.raises(UserError, match=r"--address: .* needs a key"):
        listening.listen("0.0.0.0", 0, None)
    with pytest.raises(UserError, match="--key: it needs at least 16"):
        listening.listen("127.0.0.1", 0, "short")
    with listening.listen("127.0.0.1", 0, None) as first, pytest.raises(UserError, match="--port: it is in use"):
        listening.listen("127.0.0.1", first.getsockname()[1], None)


def test_the_queue_is_limited_and_a_client_that_disconnects_frees_its_place(monkeypatch):
    monkeypatch.setattr(scheduler, "PLACES", 3)
    monkeypatch.setattr(scheduler.Answerer, "most_answers", 1)
    queues = []
    enter = scheduler.Scheduler.__enter__
    monkeypatch.setattr(scheduler.Scheduler, "__enter__", lambda self: queues.append(self) or enter(self))

    async def check(client, model):
        def ask(text):
            return asyncio.create_task(client.completions.create(model="fish", prompt=text))

        model.held = (b"a", b"c")
        first = ask("a")
        await until(lambda: model.batches)
        second, third = ask("b"), ask("c")
        await until(lambda: len(queues[0]._places) == 3)
        with pytest.raises(openai.RateLimitError):
            await ask("d")
        second.cancel()
        await until(lambda: len(queues[0]._places) == 2)
        fourth = ask("e")
        await until(lambda: len(queues[0]._places) == 3)
        first.cancel()
        await until(lambda: model.closed.is_set() and len(model.batches) == 2)
        model.held = ()
        assert [(await task).choices[0].text for task in (third, fourth)] == [ANSWER] * 2
        assert [[bytes(prompt.ids) for prompt in batch] for batch in model.batches] == [[b"a"], [b"c"], [b"e"]]

    run(check)


def test_a_failure_of_the_model_reaches_the_client_and_the_server_goes_on():
    async def check(client, model):
        model.fails_after = 2
        with pytest.raises(openai.InternalServerError, match="b failed during the answer"):
            await client.completions.create(model="fish", prompt="a")
        stream = await client.completions.create(model="fish", prompt="a", stream=True)
        with pytest.raises(openai.APIError, match="b failed during the answer"):
            _ = [piece async for piece in stream]
        model.fails_after = None
        assert (await client.completions.create(model="fish", prompt="a")).choices[0].text == ANSWER

    run(check)


def test_a_request_does_not_wait_for_an_earlier_one_nor_for_missing_members():
    async def check(client, model):
        model.held = (b"a",)
        first = asyncio.create_task(client.completions.create(model="fish", prompt="a"))
        await until(lambda: model.batches)
        assert (await client.completions.create(model="fish", prompt="b")).choices[0].text == ANSWER
        assert not first.done()
        model.reason = f"{LACKS_MEMBERS}: b has left"
        with pytest.raises(openai.InternalServerError, match=r"503.*b has left"):
            await first

    run(check)


def test_reasoning_and_tool_calls_have_their_own_fields():
    async def check(client, model):
        call = '\n<tool_call>\n{"name": "find", "arguments": {"a": "ü"}}\n</tool_call>'
        model.text = f"<think>\nHm\n</think>\n\nWait.{call}{call}"
        options = {"model": "fish", "messages": QUESTION, "tools": TOOLS}
        whole = await client.chat.completions.create(**options, stop="\n")
        assert json.dumps(TOOLS[0]) in model.last_prompt()
        state = ChatCompletionStreamState()
        async for chunk in await client.chat.completions.create(**options, stream=True):
            state.handle_chunk(chunk)
        for (choice,) in (whole.choices, state.get_final_completion().choices):
            message = choice.message
            assert (message.reasoning_content, message.content, choice.finish_reason) == ("Hm", "Wait.", "tool_calls")
            assert [each.function.arguments for each in message.tool_calls] == ['{"a": "ü"}'] * 2
            assert len({each.id for each in message.tool_calls}) == 2
        single = await client.chat.completions.create(**options, parallel_tool_calls=False)
        assert len(single.choices[0].message.tool_calls) == 1
        without = await client.chat.completions.create(**options, tool_choice="none")
        assert without.choices[0].message.tool_calls is None and "find" not in model.last_prompt()

    run(check)


def test_several_prompts_token_ids_and_sampling_settings_reach_the_model():
    settings = {"top_k": 2, "min_p": 0.1, "repetition_penalty": 2, "frequency_penalty": 1, "presence_penalty": -1}

    async def check(client, model):
        for prompt in (["a", "bc"], [[97], [98, 99]]):
            result = await client.completions.create(model="fish", prompt=prompt, n=2, seed=5, stop=",")
            assert [(choice.index, choice.text) for choice in result.choices] == [*enumerate(["Süß"] * 4)]
            asked = [(bytes(each.ids), each.seed) for (each,) in model.batches[-4:]]
            assert asked == [(b"a", 5), (b"a", 6), (b"bc", 5), (b"bc", 6)] and result.usage.prompt_tokens == 3
        await client.completions.create(model="fish", prompt=[97], logit_bias={"3": 4}, extra_body=settings)
        (last,) = model.batches[-1]
        assert {name: getattr(last, name) for name in settings} == settings and last.logit_bias == ((3, 4),)
        with pytest.raises(openai.BadRequestError, match="between 0 and 255"):
            await client.completions.create(model="fish", prompt=[256])
        with pytest.raises(openai.NotFoundError, match="use /v1/chat/completions"):
            await client.responses.create(model="fish", input="a")

    run(check)


@pytest.mark.parametrize(("origin", "status", "allowed"), [(PAGE, 204, PAGE), ("http://localhost:3001", 403, None)])
def test_only_pages_of_allowed_origins_may_read_answers(origin, status, allowed):
    async def check(client, model):
        url = f"{client.base_url}completions"
        headers = {"Origin": origin, "Access-Control-Request-Headers": "authorization"}
        async with aiohttp.request("OPTIONS", url, headers=headers) as response:
            assert (response.status, response.headers.get("Access-Control-Allow-Origin")) == (status, allowed)
            assert response.headers.get("Access-Control-Allow-Headers") == (allowed and "authorization")
        for key, expected in ((KEY, 200), ("wrong", 401)):
            headers = {"Origin": origin, "Authorization": f"Bearer {key}"}
            async with aiohttp.request("POST", url, headers=headers, json={"prompt": "a", "stream": True}) as response:
                assert (response.status, response.headers.get("Access-Control-Allow-Origin")) == (expected, allowed)

    run(check, key=KEY)


def test_origins_are_checked_and_written_as_browsers_do():
    assert listening.allowed_origins(["HTTPS://Localhost:443/", PAGE, "*"], KEY) == {"https://localhost", PAGE, "*"}
    for name in ("*", "localhost:3000", f"{PAGE}/chat"):
        with pytest.raises(UserError, match="--allow-origin"):
            listening.allowed_origins([name], None)


def reference(number):
    return {"$ref": f"#/$defs/d{number}"}


def chain(length, link):
    """Each definition is the `link` of a reference to the next."""
    definitions = {f"d{n}": link(reference(n + 1)) for n in range(length)}
    return {"$defs": definitions | {f"d{length}": {"type": "object"}}, **reference(0)}


def asking_for(schema):
    return {"response_format": {"type": "json_schema", "json_schema": {"name": "a", "schema": schema}}}


def calling_with(schema, *, strict):
    return {"tools": [{"type": "function", "function": {"name": "find", "parameters": schema, "strict": strict}}]}


def test_a_schema_past_a_limit_costs_only_its_request(monkeypatch):
    deep = chain(1500, lambda inner: {"type": "array", "items": inner})
    doubling = chain(30, lambda inner: {"properties": {key: {"type": "object", **inner} for key in "ab"}})
    anchored = {"$defs": {f"d{n}": {"$anchor": f"a{n}", "$ref": f"#a{n + 1}"} for n in range(3000)}, "$ref": "#a0"}
    patterns = {"type": "object", "patternProperties": {f"^a{n}$": True for n in range(20_000)}}
    monkeypatch.setattr(grammar_trial, "CPU_S", 0.5)
    monkeypatch.setattr(grammars, "MOST_CHARACTERS", 500_000)
    cases = [
        (asking_for(deep), "response_format", "1,000 deep"),
        (calling_with(deep, strict=True), "tools", "1,000 deep"),
        (calling_with(deep, strict=False), "tools", "1,000 deep"),
        (asking_for(doubling), "response_format", "50,000 parts"),
        (asking_for({"const": "a" * 500_000}), "response_format", "500,000 characters"),
        (asking_for(anchored), "response_format", "too complex"),
        (asking_for(patterns), "response_format", "to compile"),
    ]

    async def check(client, model):
        for options, parameter, reason in cases:
            with pytest.raises(openai.BadRequestError, match=reason) as refused:
                await client.post("/chat/completions", body={"messages": QUESTION, **options}, cast_to=object)
            assert refused.value.param == parameter
        assert (await client.completions.create(model="fish", prompt="a")).choices[0].text == ANSWER

    run(check)


def test_recursive_schemas_and_shared_definitions_are_enforced():
    tree = {"type": "object", "properties": {"children": {"type": "array", "items": {"$ref": "#"}}}}
    kinds = {f"d{n}": {"type": "object", "properties": {f"a{k}": reference(k) for k in range(30)}} for n in range(30)}
    shared = chain(40, lambda inner: {"type": "object", "properties": dict.fromkeys("ab", inner | {"title": "a"})})

    async def check(client, model):
        for schema in (tree, {"$defs": kinds, **reference(0)}, shared):
            await client.post("/chat/completions", body={"messages": QUESTION, **asking_for(schema)}, cast_to=object)
            allowed = Constraints(Bytes).of(model.batches[-1][0])(())
            assert allowed[ord("{")] and not allowed[ord("a")]

    run(check)


def test_a_worker_survives_a_grammar_that_no_server_has_checked():
    rules = "".join(f'r{n}: "a" r{n + 1}\n' for n in range(20_000))
    prompt = Prompt(ids=(1,), max_tokens=1, context=9, stop=(0,), grammar=f'start: r0\n{rules}r20000: "b"')
    with pytest.raises(ValueError, match="cannot be enforced"):
        Constraints(Bytes).check(prompt)


def test_other_clients_are_answered_while_a_prompt_is_tokenised(monkeypatch):
    has_begun = threading.Event()
    may_end = threading.Event()
    encode = Bytes.encode

    def held(tokenizer, text):
        if text == "long":
            has_begun.set()
            assert may_end.wait(30)
        return encode(tokenizer, text)

    monkeypatch.setattr(Bytes, "encode", held)

    async def check(client, model):
        first = asyncio.create_task(client.completions.create(model="fish", prompt="long"))
        await until(has_begun.is_set)
        assert (await client.models.retrieve("fish")).id == "fish"
        assert (await client.completions.create(model="fish", prompt="a")).choices[0].text == ANSWER
        may_end.set()
        assert (await first).choices[0].text == ANSWER

    run(check)


def test_a_tokenizer_lets_other_threads_run_and_encode_during_a_long_text(tmp_path):
    save_tokenizer(tmp_path, next(iter(STYLES)))
    tokenizer = load_tokenizer(str(tmp_path), tmp_path)
    short = tokenizer.encode("a cod")
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1000)  # a thread now runs until it gives way
    try:
        with ThreadPoolExecutor(1) as executor:
            long = executor.submit(tokenizer.encode, "a cod " * 30_000)
            assert tokenizer.encode("a cod") == short and long.running()
    finally:
        sys.setswitchinterval(interval)
    assert long.result()[: len(short)] == short


def test_an_open_address_is_announced():
    assert [listening.exposure(address) for address in ("127.0.0.1", "::1", "localhost")] == [""] * 3
    for address in ("0.0.0.0", "::", "192.0.2.1"):
        assert "other machines can connect" in listening.exposure(address)
        assert "unencrypted" in listening.exposure(address)
