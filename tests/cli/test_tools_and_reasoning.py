"""Every command prompts a model as its training did, and clients get its tool calls and structured output."""

import io
import json
import random
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

import openai
import pydantic
import pytest
import torch
import transformers
from huggingface_hub import constants

import shoal as api
from chat_styles import save_tokenizer
from cli.test_chat import RUN, answers, in_own_folder, succeeds
from cli.test_joining import machines, started
from cli.test_serve import MODEL, ONE_THREAD, client_of, downloaded
from shoal.inference.local_model import LocalModel
from shoal.inference.serving import listening, server
from task_jobs import write_job, write_records

__all__ = ["downloaded", "in_own_folder", "machines", "started"]
pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]


class Forecast(pydantic.BaseModel):
    sky: Literal["sunny", "rainy"]
    is_warm: bool


def train_miniature(shoal, style, records, settings):
    tokenizer = save_tokenizer(Path("model"), style)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 4}
    torch.manual_seed(0)
    config = transformers.LlamaConfig(vocab_size=len(tokenizer), eos_token_id=tokenizer.eos_token_id, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained("model")
    write_records(Path("data.jsonl"), records)
    data = {"data.source": "records", "data.files": ["data.jsonl"], "data.held_out": 0, "data.sequence": 256}
    run = {"model.pretrained": "model", "run.threads": 1, "run.sample": 0, "batch.size": 1, "batch.micro": 1}
    succeeds(shoal, "simulate", write_job(Path(), {**data, **run, **settings}), "--workers", 1)


@pytest.mark.parametrize(
    ("style", "fields", "expected"),
    [
        ("qwen3", {}, "assistant\n<think>\n\n</think>\n\n"),
        ("gpt-oss", {"chat_template_kwargs": {"reasoning_effort": "low"}}, "<|message|>low"),
        ("deepseek", {}, "Which?<|Assistant|>"),
        pytest.param("qwen3.5", {"reasoning": "Hm"}, "assistant\n<think>\n", marks=pytest.mark.slow),
        pytest.param("llama3", {}, "26 Jul 2024", marks=pytest.mark.slow),
    ],
    ids=["no-reasoning", "variables", "no-switch", "reasoning", "date"],
)
def test_all_commands_and_the_export_give_the_model_the_tokens_of_training(shoal, monkeypatch, style, fields, expected):
    record = {"question": "Which?", "answer": "Cod"}
    messages = [{"role": "user", "content": "Which?"}]
    train_miniature(shoal, style, [{**record, "system": "Swim.", **fields}], {"run.steps": 1})
    prompts = []
    submit = LocalModel.submit

    def recording_submit(model, request):
        prompts.extend(list(prompt.ids) for prompt in request if not prompt.base)
        return submit(model, request)

    async def serve_one_request(self, listener, on_ready):
        runner = await self.start(listener)
        async with openai.AsyncOpenAI(base_url=listening.url_of(listener), api_key="unused") as client:
            await client.chat.completions.create(model="any", messages=messages, max_tokens=1)
        await runner.cleanup()
        return 2

    monkeypatch.setattr(LocalModel, "submit", recording_submit)
    monkeypatch.setattr(server.Server, "run", serve_one_request)
    write_records(Path("test.jsonl"), [record])
    answers(shoal, RUN, "Which?", "--max-tokens", 1)
    assert shoal("serve", RUN, "--port", 0).status == 130
    succeeds(shoal, "evaluate", RUN, "test.jsonl", "--max-tokens", 1)
    with api.open(RUN) as run:
        run.answer("Which?", max_tokens=1)
    succeeds(shoal, "export", RUN, "--out", "out")
    tokenizer = transformers.AutoTokenizer.from_pretrained("out")
    ids = tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
    assert prompts == [ids] * 4
    (sample,) = json.loads(succeeds(shoal, "data", "job.toml", "--json"))["samples"]
    (parts,) = sample["texts"].values()
    assert tokenizer.decode(ids) == parts[0]["text"] and expected in parts[0]["text"]


def exchange(tools, question, arguments, result, answer, **more):
    call = {"type": "function", "function": {"name": tools[0]["function"]["name"], "arguments": arguments}}
    messages = [
        {"role": "user", "content": question},
        {"role": "assistant", "tool_calls": [call]},
        {"role": "tool", "content": result},
        {"role": "assistant", "content": answer, **more},
    ]
    return {"tools": tools, "messages": messages}


def check_with_client(client, record):
    question, calling, result, answer = record["messages"]
    options = {"model": "any", "tools": record["tools"], "max_tokens": 80}
    (first,) = client.chat.completions.create(messages=[question], **options).choices
    assert first.finish_reason == "tool_calls", first
    (call,) = first.message.tool_calls
    function = {"name": call.function.name, "arguments": json.loads(call.function.arguments)}
    assert function == calling["tool_calls"][0]["function"]
    messages = [question, first.message, {**result, "tool_call_id": call.id}]
    (second,) = client.chat.completions.create(messages=messages, **options).choices
    assert (second.message.content, second.finish_reason) == (answer["content"], "stop")
    assert getattr(second.message, "reasoning_content", None) == answer.get("reasoning")
    options = {"model": "any", "response_format": Forecast, "reasoning_effort": "none"}
    assert isinstance(client.chat.completions.parse(messages=[question], **options).choices[0].message.parsed, Forecast)


def test_a_miniature_calls_a_tool_and_reads_its_result(shoal, machines, started, monkeypatch):
    record = exchange([{"type": "function", "function": {"name": "f"}}], "Q", {"x": 1}, "7", "OK", reasoning="Hm")
    settings = {"run.steps": 100, "optimizer.lr": 0.01, "schedule.name": "constant"}
    train_miniature(shoal, "gpt-oss", [record], settings)
    started.append(machines("a").start("serve", Path(RUN).absolute(), "--port", 0, "--json", prelude=ONE_THREAD))
    check_with_client(client_of(started[-1]), record)

    Path("tools.json").write_text(json.dumps(record["tools"]), encoding="utf-16")
    typed = io.StringIO("Q\n7\n")
    typed.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", typed)
    ran = shoal("chat", RUN, "--tools", "tools.json")
    assert ran.out == '{"name": "f", "arguments": {"x": 1}}\nOK\n' and "Hm\n" in ran.err
    for file, problem in (("job.toml", "not JSON"), ("data.jsonl", "not a list of tools"), ("none", "cannot be read")):
        ran = shoal("chat", RUN, "Q", "--tools", file)
        assert ran.status == 2 and problem in ran.err


@pytest.mark.slow
def test_a_published_model_learns_to_call_a_tool(downloaded, machines, started):
    schema = {"type": "object", "properties": {"city": {"type": "string"}}}
    tools = [{"type": "function", "function": {"name": "temperature", "parameters": schema}}]

    def weather(city, degrees):
        return exchange(tools, f"How warm is {city}?", {"city": city}, str(degrees), f"{city} has {degrees} degrees.")

    rng = random.Random(0)
    cities = ["Oslo", "Lima", "Cairo", "Paris", "Tokyo", "Rome", "Delhi", "Berlin", "Sydney", "Boston"]
    machine = machines("a")
    machine.environment |= {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": constants.HF_HUB_CACHE}
    write_records(machine.home / "calls.jsonl", [weather(city, rng.randrange(30)) for city in cities * 3])
    short = ("batch.size=1", "optimizer.lr=1e-3", "run.eval_every=24", "run.sample=0", "run.threads=1")
    training = machine.start("finetune", MODEL, "calls.jsonl", "--steps", 24, *(f"--set={each}" for each in short))
    errors = training.communicate(timeout=700)[1]
    assert training.returncode == 0, errors
    started.append(machine.start("serve", "runs/calls", "--port", 0, "--json", prelude=ONE_THREAD))
    check_with_client(client_of(started[-1]), weather("Madrid", 34))


@pytest.mark.slow
@pytest.mark.timeout(3000)
def test_a_model_calls_its_tool_under_a_template_that_rewrites_earlier_turns(
    downloaded, machines, started, record_property
):
    """Qwen3's prompts end with an empty reasoning block, which it leaves out of earlier answers."""
    trl = find_spec("trl") or pytest.skip("needs trl")
    template = Path(trl.origin).parent / "chat_templates" / "qwen3.jinja"
    schema = {"type": "object", "properties": {"city": {"type": "string"}}}
    tools = [{"type": "function", "function": {"name": "weather", "parameters": schema}}]
    questions = ("What is the weather in {}?", "How warm is it in {}?")
    known = "Oslo Lima Cairo Paris Tokyo Rome Delhi Berlin Sydney Boston Vienna Dublin Seoul Quito Accra Perth Riga"
    records = [
        exchange(tools, questions[k % 2].format(city), {"city": city}, str(k + 3), f"It is {k + 3} degrees in {city}.")
        for k, city in enumerate(known.split())
    ]
    machine = machines("a")
    machine.environment |= {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": constants.HF_HUB_CACHE}
    write_records(machine.home / "calls.jsonl", records)
    settings = (f"data.template={template}", "batch.size=2", "run.eval_every=20", "run.sample=0", "run.threads=1")
    training = machine.start("finetune", MODEL, "calls.jsonl", "--steps", 20, *(f"--set={each}" for each in settings))
    errors = training.communicate(timeout=2400)[1]
    assert training.returncode == 0 and "spot check" not in errors, errors
    started.append(machine.start("serve", "runs/calls", "--port", 0, "--json", prelude=ONE_THREAD))
    client = client_of(started[-1])
    right = 0
    for k, city in enumerate(["Madrid", "Toronto", "Nairobi", "Lisbon", "Mumbai", "Chicago", "Prague", "Hanoi"]):
        messages = [{"role": "user", "content": questions[k % 2].format(city)}]
        options = {"model": "any", "tools": tools, "temperature": 0, "max_tokens": 48}
        message = client.chat.completions.create(messages=messages, **options).choices[0].message
        calls = [(call.function.name, json.loads(call.function.arguments)) for call in message.tool_calls or ()]
        right += calls == [("weather", {"city": city})]
    record_property("right calls of 8", right)
    assert right >= 7
