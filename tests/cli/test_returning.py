"""Members return to an elastic run with the printed commands: real processes, each with its own home and cache."""

from __future__ import annotations

import json
import shlex
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cli.test_joining import JOB, Machine, machines, node_a, started, until
from cli.test_pooling import AS_POOL, BY_MODULES, OFFER, SMALL, STEPS, plan_of
from forks import Program
from task_jobs import QUESTIONS, save_model, write_records

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]

PATIENT = 'peer_deadline = "30 s"\n'
POOL = SMALL.replace(f"steps = {STEPS}", "steps = 1000000") + PATIENT + BY_MODULES


def invitation_of(program: Program) -> str:
    return until(program, "invitation")["invitation"]


def stop(program: Program) -> dict[str, Any]:
    """Press Ctrl-C, and return the summary."""
    program.send_signal(signal.SIGINT)
    summary = until(program, "summary")
    program.communicate()
    return summary


def paste(machine: Machine, command: str) -> Program:
    """Start a command that Shoal has printed."""
    return machine.start(*shlex.split(command, comments=True)[1:], "--json")


@pytest.mark.parametrize(("host_name", "friend_name"), [("a", "b"), ("b", "a")])
def test_every_member_of_a_pool_resumes_whichever_name_sorts_first(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], host_name: str, friend_name: str
) -> None:
    (node_a.home / "job.toml").write_text(POOL)
    node_b = machines("node-b")
    options = (*OFFER, "--json")
    started.append(host := node_a.start("host", "job.toml", *AS_POOL, "--name", host_name, *options))
    started.append(friend := node_b.start("join", invitation_of(host), "--name", friend_name, *options))
    saved = until(friend, "checkpoint")["step"]
    commands = [stop(member)["next"][0] for member in (friend, host)]

    for home in (node_a.home, node_b.home):
        shutil.rmtree(home / "cache")
    started.append(host := paste(node_a, commands[1]))
    started.append(friend := paste(node_b, commands[0]))
    for member in (friend, host):
        assert plan_of(member, 2)["step"] >= saved
        until(member, "step")
    for home in (node_a.home, node_b.home):
        for manifest in home.glob("runs/*/1/checkpoints/*/manifest.json"):
            assert "files" not in json.loads(manifest.read_text())["meta"]["trained_by"]["data"]


def test_friends_need_only_their_run_folders(machines: Callable[[str], Machine], started: list[Program]) -> None:
    """The caches are cleared, the data is deleted and the folders are moved, during and between sessions."""
    node_a, node_b = machines("node-a"), machines("node-b")
    project = node_a.home = node_a.home / "project"
    save_model(project / "model", "llama", num_hidden_layers=1)
    write_records(project / "fish.jsonl", QUESTIONS * 4)
    settings = ["run.threads=1", "run.sample=0", "run.log_every=1", 'run.peer_deadline="30 s"', "data.held_out=0"]
    options = ["--host", "--steps", 10**6, "--runs", "my runs", "--json", *(f"--set={text}" for text in settings)]
    started.append(host := node_a.start("finetune", "model", "fish.jsonl", *options))
    invitation = invitation_of(host)
    until(host, "step")
    shutil.rmtree(project.parent / "cache")
    (project / "fish.jsonl").unlink()
    started.append(friend := node_b.start("join", invitation, "--name", "Aunt May", "--json"))
    until(friend, "step")
    stop(friend)
    (command,) = stop(host)["next"]

    node_a.home = project.rename(project.with_name("renamed"))
    (node_b.home / "runs" / "fish-open" / "1").rename(node_b.home / "kept")
    shutil.rmtree(node_b.home / "cache")
    node_b.run("export", "kept")
    shutil.rmtree(node_b.home / "cache")
    started.append(friend := node_b.start("join", "kept", "--json"))
    assert until(friend, "start")["first_step"] > 0
    until(friend, "step")
    started.append(host := paste(node_a, command))
    assert len(until(host, "start")["peers"]) == 2
    stop(friend)

    shutil.rmtree(node_b.home / "cache")
    started.append(friend := node_b.start("join", invitation, "--json"))
    until(friend, "step")
    assert Path(stop(friend)["folder"]) == node_b.home.resolve() / "kept"
    assert not any((node_b.home / "runs" / "fish-open").iterdir())
    stop(host)
    assert node_b.run("chat", "kept", "name a fish", "--max-tokens", 2, "--json")


def test_a_private_host_that_stops_while_it_waits_keeps_its_invitation(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    (node_a.home / "job.toml").write_text(JOB + PATIENT)
    options = ("--set", "data.private=true", "--json")
    started.append(host := node_a.start("host", "job.toml", *options))
    invitation = invitation_of(host)
    (command,) = stop(host)["next"]
    assert command == "shoal host runs/tiny-open/1 --resume"

    started.append(host := paste(node_a, command))
    invitation_of(host)
    node_b = machines("node-b")
    (node_b.home / "own.txt").write_text("a text that stays here. " * 60)
    started.append(friend := node_b.start("join", invitation, "--data", "own.txt"))
    line = next(line for line in friend.stdout if "privacy:" in line)
    assert "privacy: secure aggregation; a round needs at least 2 updates, and of only two members each can" in line
    until(host, "step")
