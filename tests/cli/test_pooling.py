"""Friends pool their memory for a model that none of them can hold: real processes, through the commands."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable
from typing import Any

import pytest

from cli.test_joining import JOB, Machine, gate, machines, node_a, started, until
from cli.test_stalls import wait_for
from forks import Program
from pacing import Gate

pytestmark = pytest.mark.system

__all__ = ["gate", "machines", "node_a", "started"]

STEPS = 10
SMALL = (
    JOB.replace("width = 8, layers = 1", "width = 32, layers = 2").replace("1000000", str(STEPS))
    + 'precision = "float64"\ncheckpoint_every = 2\nsample = 0\n'
).replace("size = 8\nmicro = 4", "size = 4\nmicro = 2")
OFFER = ("--memory", "1.2 MB")
"""Two members with this much can hold the model, and one cannot."""
AS_POOL = ("--set", "plan.name=op-fence")
"""Without this, a host with too little memory offloads."""
BY_MODULES = '[plan]\nexecution = "modules"\n'
"""Saves each member the capture of an operator graph."""


def plan_of(program: Program, members: int) -> dict[str, Any]:
    """The next plan for so many members, spares included."""
    while True:
        plan = until(program, "plan")
        if len(plan["layers"]) + len(plan["spares"]) == members:
            return plan


def kill(program: Program) -> None:
    program.kill()  # its worker dies with it
    program.wait()


def alone(machine: Machine) -> float:
    """The held-out loss of one undisturbed process."""
    return json.loads(machine.run("train", "job.toml", "--workers", 1, "--json").splitlines()[-1])["held_out_loss"]


def test_friends_wait_for_memory_and_finish_without_the_first_host(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], gate: Gate
) -> None:
    (node_a.home / "job.toml").write_text(SMALL)
    gate.hold(3)
    options = (*OFFER, "--threads", 1, "--device", "cpu", "--json")
    started.append(host := node_a.start("host", "job.toml", *AS_POOL, "--name", "a", *options))
    said = {}
    while not {"waiting", "invitation"} <= said.keys():
        said |= {(line := json.loads(host.stdout.readline()))["kind"]: line}
    assert said["waiting"]["text"].endswith(", 1 member has 1.2 MB")

    second = machines("b")
    started.append(friend := second.start("join", said["invitation"]["invitation"], "--name", "b", *options))
    assert len(plan_of(friend, 2)["layers"]) == 2
    saved = until(friend, "checkpoint")["step"]
    wait_for(lambda: "layers" in second.run("peers"), every_s=0.5)  # it writes down now and then what it does
    invitation = json.loads(second.run("invite", "--json"))["invitation"]
    kill(host)
    assert "waiting for members" in until(friend, "waiting")["text"]

    started.append(back := node_a.start("join", "runs/tiny-open/1", "--json"))  # needs its shard, or a replica of it
    assert plan_of(friend, 2)["step"] >= saved
    third = machines("c")
    started.append(late := third.start("join", invitation, "--name", "c", *options))
    plan_of(late, 3)
    kill(back)
    gate.open()
    assert until(late, "summary")["held_out_loss"] == pytest.approx(alone(node_a), abs=1e-8)
    assert late.communicate() and late.returncode == 0
    third.run("export", "runs/tiny-open/1", "--out", "model")
    assert (third.home / "model" / "model.safetensors").is_file()


def test_a_host_that_offloads_trains_at_once_and_a_friend_holds_a_replica(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], gate: Gate
) -> None:
    (node_a.home / "job.toml").write_text(SMALL)
    gate.hold(3)
    started.append(host := node_a.start("host", "job.toml", "--name", "a", *OFFER, "--json"))
    reports = {}
    while not {"step", "invitation"} <= reports.keys():
        report = json.loads(host.stdout.readline())
        reports[report["kind"]] = report
    assert "waiting" not in reports
    started.append(friend := machines("b").start("join", reports["invitation"]["invitation"], "--name", "b", "--json"))
    until(friend, "start")
    gate.open()
    summary = until(host, "summary")
    assert summary["speed_up"] > 0
    assert [*summary["digests"].values()] == [*until(friend, "summary")["digests"].values()]


def test_gwtf_survives_a_killed_replica_of_a_stage(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], gate: Gate
) -> None:
    (node_a.home / "job.toml").write_text(SMALL)
    gate.hold(0)
    recipe = ("--recipe", "gwtf", "--set", "plan.execution=modules")
    started.append(host := node_a.start("host", "job.toml", *recipe, "--name", "a", "--json"))
    invitation = until(host, "invitation")["invitation"]
    friends = {}
    for count, name in enumerate("bc", 2):  # a plan for all three at once may leave one of them spare
        friends[name] = machines(name).start("join", invitation, "--name", name, "--json")
        started.append(friends[name])
        plan = plan_of(host, count)
    layers = plan["layers"]
    replica = next(peer for peer in sorted(layers, reverse=True) if [*layers.values()].count(layers[peer]) == 2)
    gate.hold(plan["step"] + 2)
    until(host, "step")
    kill(friends.pop(replica.rpartition("-")[0]))
    gate.open()
    assert plan_of(host, 2)["rolled_back"] == 0
    assert until(host, "summary")["held_out_loss"] == pytest.approx(alone(node_a), abs=1e-8)


def test_train_goes_on_without_a_failed_stage(node_a: Machine, started: list[Program], gate: Gate) -> None:
    (node_a.home / "job.toml").write_text(SMALL.replace(f"steps = {STEPS}", "steps = 5") + BY_MODULES)
    gate.hold(3)
    settings = ("--set", "plan.name=even", "--set", "run.on_failure=continue")
    started.append(run := node_a.start("train", "job.toml", "--workers", 3, *settings, "--json"))
    until(run, "checkpoint")
    with open(f"/proc/{run.pid}/task/{run.pid}/children") as file:
        os.kill(int(file.read().split()[-1]), signal.SIGKILL)
    gate.open()
    plan_of(run, 2)
    assert until(run, "summary")["held_out_loss"] == pytest.approx(alone(node_a), abs=1e-8)


@pytest.mark.parametrize(
    ("flag", "value", "said"),
    [("--memory", "4", "--memory"), ("--memory", "0 GB", "--memory"), ("--device", "tpu", 'write "cpu"')],
)
def test_a_bad_offer_is_refused_in_one_line(node_a: Machine, flag: str, value: str, said: str) -> None:
    program = node_a.start("host", "job.toml", flag, value, "--json")
    _, err = program.communicate()
    assert program.returncode == 2 and said in err and len(err.splitlines()) == 1
    assert not (node_a.home / "runs").exists()
