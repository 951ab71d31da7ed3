"""``shoal chat`` through the stages of real members, none of which can hold the model."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers

import friends
from cli.test_chat import answers, succeeds
from cli.test_joining import Machine, machines, started, until
from forks import Program
from miniature import TEXT
from shoal.data.tokenizer import save_bytes
from shoal.devices.heap import MEMBER_BYTES
from shoal.models.generation.decoding import Prompt
from shoal.processes import mailbox
from simulation.lab.conftest import own_labs

__all__ = ["machines", "own_labs", "started"]

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

JOB = """
name = "pooled"
model = { pretrained = "model", adapt.name = "lora" }
data = { source = "files", files = ["text.txt"], sequence = 16, held_out = 0.2 }
batch = { size = 2, micro = 1 }
optimizer.lr = 0.01
plan.name = "op-fence"
run = { steps = 3, log_every = 1, eval_batches = 1, threads = 1, precision = "float32", peer_deadline = "8 s" }
"""
MEMORY = ("--memory", f"{MEMBER_BYTES + 600e3:.0f} B")
"""Two members with this much can hold the model, and one cannot."""
ASK = ("a shoal", "--max-tokens", 10)
ENDLESS = Prompt(ids=(1,), max_tokens=2000, context=2048)


def write_job(folder: Path) -> Path:
    sizes = {"num_hidden_layers": 2, "hidden_size": 32, "intermediate_size": 256, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = transformers.LlamaConfig(vocab_size=256, eos_token_id=0, initializer_range=0.3, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    save_bytes(folder / "model")
    (folder / "text.txt").write_text(TEXT * 100)
    (folder / "job.toml").write_text(JOB)
    return folder / "job.toml"


def generated(shoal: Callable[..., Any], run: Path, base: Path) -> list[list[int]]:
    """What transformers writes without and with the exported adapter."""
    succeeds(shoal, "export", run)
    model = peft.PeftModel.from_pretrained(transformers.LlamaForCausalLM.from_pretrained(base), run / "export")

    def tokens() -> list[int]:
        return model.generate(input_ids=torch.tensor([[*b"a shoal"]]), max_new_tokens=10)[0, 7:].tolist()

    with model.disable_adapter():
        before = tokens()
    return [before, tokens()]


def test_members_chat_while_they_train_and_after_resuming_to_serve(
    shoal: Callable[..., Any], machines: Callable[[str], Machine], started: list[Program]
) -> None:
    a, b = machines("a"), machines("b")
    runs, base = [machine.home / friends.RUN for machine in (a, b)], write_job(a.home).parent / "model"
    started.append(host := a.start("host", "job.toml", "--steps", 100_000, "--name", "a", *MEMORY, "--json"))
    started.append(friend := b.start("join", until(host, "invitation")["invitation"], "--name", "b", *MEMORY, "--json"))
    assert len(until(friend, "plan")["layers"]) == 2 and until(friend, "step")
    (live,) = answers(shoal, runs[1], *ASK, "--base")
    while until(friend, "step")["step"] <= live["step"]:
        pass
    for program in (friend, host):
        program.send_signal(signal.SIGINT)
    (done,) = {until(program, "summary")["step"] for program in (friend, host)}
    assert host.communicate() and friend.communicate() and not any((run / "chat").exists() for run in runs)
    wanted = generated(shoal, runs[0], base)
    assert live["tokens"] == wanted[0] and 0 < live["step"] < done
    assert f"shoal join {runs[0]} --serve" in shoal("chat", runs[0], *ASK, "--stages").err

    started.append(host := a.start("host", "job.toml", "--resume", "--serve", "--steps", done, *MEMORY, "--json"))
    invitation = until(host, "invitation")["invitation"]
    started.append(friend := b.start("join", invitation, "--name", "b", *MEMORY, "--json"))
    assert until(host, "serving")["step"] == done
    started.append(chat := a.start("chat", friends.RUN, "a shoal", "--max-tokens", 2000))
    assert chat.stdout.read(8).startswith("a shoal")
    chat.send_signal(signal.SIGINT)
    assert "Traceback" not in chat.communicate()[1] and chat.returncode == 130 and not any((runs[0] / "chat").iterdir())
    assert [answer["tokens"] for answer in answers(shoal, runs[0], *ASK, "--compare")] == wanted
    host.send_signal(signal.SIGINT)
    assert json.loads(friend.communicate()[0].splitlines()[-1])["step"] == done and friend.returncode == 0


def test_a_friend_behind_a_router_answers_and_is_named_when_it_fails(
    shoal: Callable[..., Any], own_labs: None, tmp_path: Path
) -> None:
    job = write_job(tmp_path)
    with friends.homes(tmp_path, "10 Mbps", forked=True) as start:
        host = start("first", "host", str(job), "--serve", *MEMORY)
        friend = start("second", "join", host.invitation(), *MEMORY)
        assert len(friend.until("plan")["layers"]) == 2 and friend.until("serving")
        wanted = generated(shoal, host.home / friends.RUN, tmp_path / "model")
        for member in (host, friend):
            assert [each["tokens"] for each in answers(shoal, member.home / friends.RUN, *ASK, "--compare")] == wanted
        with closing(mailbox.Workers(host.home / friends.RUN, 60, lambda: True)([ENDLESS])) as replies:
            assert next(replies).token is not None
            host.from_now()
            friend.signal(signal.SIGKILL)
            with pytest.raises(mailbox.NoAnswer, match=r"^second-\w+ failed during the answer"):
                list(replies)
        assert host.until("waiting", lambda line: "waiting for members" in line["text"])
        host.process.send_signal(signal.SIGINT)
        assert host.until("summary")["step"] == 3
