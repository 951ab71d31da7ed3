"""The server's protocol and limits, with the official client and a stand-in for the model."""

import asyncio
import json
import threading
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import openai
import pytest

from shoal.core.prompts import Prompting
from shoal.data.chat import load_template
from shoal.data.tokenizer import Bytes
from shoal.errors import UserError
from shoal.runtime.launch.mailbox import NoAnswer
from shoal.runtime.launch.serving import listening, scheduler, server
from shoal.runtime.loop.chat import Reply

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore:deprecated")]  # the client calls completions so
ANSWER = "Süß, a cod."
KEY = "0123456789abcdef"
QUESTION = [{"role": "user", "content": "name a fish"}]


class Model:
    """Writes `ANSWER`, a byte at a time. While `held`, it only waits; `fails_after` tokens, its pool is gone."""

    def __init__(self):
        self.batches = []
        self.held = False
        self.fails_after = None
        self.closed = threading.Event()

    def __call__(self, prompts):
        self.batches.append(prompts)
        try:
            while self.held:
                yield Reply(waiting="for members")
                threading.Event().wait(0.005)
            for index, prompt in enumerate(prompts):
                tokens = [*ANSWER.encode(), 0][: prompt.max_tokens]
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
        tokenizer=Bytes(), template=template, translates=False, ends=(0,), context=200, system="Swim."
    )
    with listening.listen("127.0.0.1", 0, key) as listener, scheduler.Scheduler(model) as queue:
        runner = await server.Server("fish", prompting, queue, key, lambda text: None).start(listener)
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
        ({"messages": [{"role": "user", "content": "a" * 200}]}, "messages"),
        ({"max_tokens": 0}, "max_tokens"),
        ({"temperature": -1}, "temperature"),
        ({"stop": ""}, "stop"),
        ({"n": 2}, "n"),
        ({"response_format": {"type": "json_object"}}, "response_format"),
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
    queues = []
    enter = scheduler.Scheduler.__enter__
    monkeypatch.setattr(scheduler.Scheduler, "__enter__", lambda self: queues.append(self) or enter(self))

    async def check(client, model):
        def ask(text):
            return asyncio.create_task(client.completions.create(model="fish", prompt=text))

        model.held = True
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
        model.held = False
        assert [(await task).choices[0].text for task in (third, fourth)] == [ANSWER] * 2
        assert [[bytes(prompt.ids) for prompt in batch] for batch in model.batches] == [[b"a"], [b"c", b"e"]]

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
