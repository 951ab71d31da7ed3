"""``shoal serve`` in real processes gives the official client the answers of ``shoal chat``."""

import json
import signal
from pathlib import Path

import openai
import pytest
from huggingface_hub import constants, snapshot_download

import friends
from cli.test_chat import answers, succeeds
from cli.test_chat_with_friends import MEMORY, write_job
from cli.test_joining import machines, started, until
from task_jobs import CASES, write_records

__all__ = ["machines", "started"]
pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
BOOKINGS = Path(__file__).parent.parent.parent / "examples" / "finetune" / "bookings.jsonl"
ONE_THREAD = "import torch; torch.set_num_threads(1)\n"
"""Threads that wait for each other are many times slower beside other tests."""


@pytest.fixture
def downloaded():
    """The machines have no network."""
    snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"])


def client_of(server):
    line = server.stdout.readline()
    assert line, server.communicate()[1]
    return openai.OpenAI(base_url=json.loads(line)["url"], api_key="unused", max_retries=0)


def streamed(client, text, **options):
    chunks = client.chat.completions.create(
        model="any", messages=[{"role": "user", "content": text}], stream=True, **options
    )
    return "".join(chunk.choices[0].delta.content for chunk in chunks)


def test_a_published_model_improves_and_is_served(downloaded, machines, started):
    machine = machines("a")
    machine.environment |= {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": constants.HF_HUB_CACHE}
    bookings = map(json.loads, BOOKINGS.read_text().splitlines()[:20])
    guests = [each | {"answer": each["answer"].partition(",")[0] + "}"} for each in bookings]  # few tokens to write
    write_records(machine.home / "bookings.jsonl", guests)
    short = ("batch.size=1", "optimizer.lr=2e-3", "schedule.name=constant", "run.eval_every=4", "run.sample=0")
    settings = [f"--set={setting}" for setting in (*short, "run.threads=1")]
    machine.run("finetune", MODEL, "bookings.jsonl", "--steps", 4, "--system", "Take bookings.", *settings)
    evaluation = machine.run("evaluate", "runs/bookings", "--max-tokens", 10, "--json", prelude=ONE_THREAD)
    scores = json.loads(evaluation)["scores"]
    assert [scores[model]["valid JSON"]["value"] for model in ("base", "trained")] == [0, 1]
    question = "A table for two on Friday at 8 pm"
    answer = json.loads(machine.run("chat", "runs/bookings", question, "--json", prelude=ONE_THREAD))
    started.append(server := machine.start("serve", "runs/bookings", "--port", 0, "--json", prelude=ONE_THREAD))
    assert streamed(client_of(server), question) == answer["text"] and answer["ending"] == "end"
    server.send_signal(signal.SIGINT)
    assert server.communicate() == ("", "") and server.returncode == 130


def test_a_pool_whose_model_no_member_can_hold_is_evaluated_and_served(shoal, machines, started):
    a, b = machines("a"), machines("b")
    write_job(a.home)
    started.append(host := a.start("host", "job.toml", "--serve", "--name", "a", *MEMORY, "--json"))
    started.append(friend := b.start("join", until(host, "invitation")["invitation"], "--name", "b", *MEMORY, "--json"))
    assert len(until(friend, "plan")["layers"]) == 2 and until(friend, "serving")
    run = b.home / friends.RUN
    write_records(b.home / "new.jsonl", [{"question": "a shoal" * n, "answer": "of cod"} for n in range(1, 4)])
    predictions = []
    for where in ("--stages", "--no-stages"):
        options = (where, "--max-tokens", 24, "--json")
        result = json.loads(succeeds(shoal, "evaluate", a.home / friends.RUN, b.home / "new.jsonl", *options))
        predictions.append(Path(result["predictions"]).read_text())
    assert predictions[0] == predictions[1] and predictions[0].count("\n") == 3

    (wanted,) = answers(shoal, run, "a shoal", "--max-tokens", 10)
    started.append(server := b.start("serve", friends.RUN, "--port", 0, "--json"))
    client = client_of(server)
    with client.completions.create(model="any", prompt="a", max_tokens=2000, stream=True) as abandoned:
        next(abandoned)
        assert streamed(client, "a shoal", max_tokens=10) == wanted["text"]
    assert streamed(client, "a shoal", max_tokens=10) == wanted["text"]
    started.append(host_server := a.start("serve", friends.RUN, "--port", 0, "--json"))
    host_client = client_of(host_server)
    friend.send_signal(signal.SIGINT)
    friend.communicate()
    with pytest.raises(openai.InternalServerError, match=r"503.*waiting for members: .*absent: b-"):
        streamed(host_client, "a shoal")
    started.append(friend := b.start("join", friends.RUN, *MEMORY, "--json"))
    assert until(friend, "serving")["chat"]
    assert streamed(host_client, "a shoal", max_tokens=10) == wanted["text"]
    schema = {"type": "json_schema", "json_schema": {"name": "fish", "schema": {"enum": ["cod", "eel"]}}}
    assert streamed(client, "a shoal", response_format=schema) in ('"cod"', '"eel"')
    host.send_signal(signal.SIGINT)
    friend.communicate()
    with pytest.raises(openai.InternalServerError, match="workers ended"):
        streamed(client, "a shoal")
    server.send_signal(signal.SIGTERM)
    assert "Traceback" not in server.communicate()[1] and server.returncode == 143


def test_a_classifier_is_not_served(shoal, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    succeeds(shoal, "simulate", CASES["texts"].write(tmp_path, layers=1), "--workers", 1)
    ran = shoal("serve", "runs/job-virtual")
    assert ran.status == 2 and "only a model that writes text" in ran.err
