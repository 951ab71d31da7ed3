"""One Ctrl-C in a step of over a minute keeps every finished step, and the resumed run equals an uninterrupted one."""

import json
import signal

import pytest

from cli.test_joining import machines, node_a, started, until
from cli.test_pooling import AS_POOL, BY_MODULES, OFFER, SMALL, STEPS
from cli.test_stalls import wait_for

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]

FINISHED = 3
PROMPT_S = 25
JOB = (
    SMALL.replace(f"steps = {STEPS}", "steps = 5").replace("checkpoint_every = 2", "checkpoint_every = 10")
    + BY_MODULES
    + '[mixing]\nname = "all-reduce"\n'
)
SLOW = """
import time
import torch
from shoal.runtime.loop import dropping, epoch_loop, run
enter = run.Run._enter
advance = epoch_loop.Training.advance
linear = torch.nn.functional.linear
def delay(*_):
    open("slow", "w").close()
    time.sleep({delay_s})
def slow_linear(*arguments):
    result = linear(*arguments)
    result.register_hook(delay) if {backward} else delay()
    return result
async def advance_slowly(training):
    while len(training.peers) < {workers} and not training.world.change_agreed():
        await training.world.sleep(0.02)
    if training.history.done == {step}:
        dropping.DROP_AFTER_S = 0.1
        torch.nn.functional.linear = slow_linear
    await advance(training)
async def enter_quickly(self):  # planning traces the model
    torch.nn.functional.linear = linear
    return await enter(self)
epoch_loop.Training.advance = advance_slowly
run.Run._enter = enter_quickly
"""


def slow(*, workers=1, backward=False, delay_s=4.0):
    """A prelude that waits for `workers`, and after the `FINISHED` steps delays each of the 9 products of a pass."""
    return SLOW.format(step=FINISHED, workers=workers, backward=backward, delay_s=delay_s)


@pytest.fixture(autouse=True)
def job(node_a):
    (node_a.home / "job.toml").write_text(JOB)


def summary_of(output):
    return json.loads(output.splitlines()[-1])


def assert_saved(program, steps=FINISHED):
    output, errors = program.communicate(PROMPT_S)
    assert (program.returncode, errors) == (130, "")
    summary = summary_of(output)
    assert (summary["status"], summary["step"]) == ("stopped", steps)
    assert summary["checkpoint"].endswith(f"step-{steps:08}")


@pytest.mark.parametrize(
    ("command", "backward"),
    [
        (("train", "--workers=1"), False),
        (("train", "--workers=1", "--set=memory.name=offload"), True),
        (("train", "--workers=2", "--set=mixing.bucket=4 KiB"), True),
        (("host",), False),
    ],
)
def test_one_machine(node_a, started, command, backward):
    words = (*command, "job.toml", "--json")
    started.append(run := node_a.start(*words, prelude=slow(backward=backward)))
    wait_for((node_a.home / "slow").exists)
    run.send_signal(signal.SIGINT)
    assert_saved(run)
    if command[0] == "train":
        assert "equal to the bit" in node_a.run("replay", "runs/tiny/1")
    resumed = summary_of(node_a.run(*words, "--resume"))["digests"]
    assert [*resumed.values()] == [*summary_of(node_a.run(*words))["digests"].values()]


@pytest.mark.parametrize("offer", [(), OFFER], ids=["friend", "pool"])
def test_two_members(node_a, machines, started, offer):
    """The host stops first. Its friend drops the step too, and is stopped while it repeats the step or waits."""
    node_b = machines("node-b")
    planner = AS_POOL if offer else ()
    words = ("host", "job.toml", "--json", *planner, *offer)
    started.append(host := node_a.start(*words, prelude=slow(workers=2)))
    invitation = until(host, "invitation")["invitation"]
    started.append(friend := node_b.start("join", invitation, "--json", *offer, prelude=slow()))
    wait_for(lambda: (node_a.home / "slow").exists() or (node_b.home / "slow").exists())
    for member in (host, friend):
        member.send_signal(signal.SIGINT)
        assert_saved(member)

    started.append(host := node_a.start(*words, "--resume"))
    if offer:
        started.append(node_b.start("join", "runs/tiny-open/1"))
    expected = summary_of(node_a.run("train", "job.toml", "--workers=1", "--json"))["held_out_loss"]
    assert until(host, "summary")["held_out_loss"] == pytest.approx(expected, abs=1e-10)


def test_a_step_that_cannot_be_dropped_may_outlast_the_grace_period(node_a, started):
    settings = ("--set=mixing.name=local-sgd", "--set=run.stop_grace=3 s")
    started.append(run := node_a.start("train", "job.toml", "--json", *settings, prelude=slow(delay_s=0.57)))
    wait_for((node_a.home / "slow").exists)
    run.send_signal(signal.SIGINT)
    assert "still stopping" in until(run, "waiting")["text"]
    assert_saved(run, FINISHED + 1)
