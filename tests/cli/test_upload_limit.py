"""``--upload-limit`` through the commands: what leaves a machine in the lab, and what the run plans with."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import shoal as api
from cli.test_joining import ALL_REDUCE, Machine, machines, node_a, started, until
from cli.test_two_homes import stop, train_together, two_homes
from forks import Program
from shoal.club.reachability import Reach
from shoal.errors import UserError
from simulation.lab.conftest import own_labs

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "own_labs", "started"]

LIMIT = 125e3


def upload_rates(tmp_path: Path, *, width: int, window_s: int, total_s: int) -> list[float]:
    """What a friend that could fill its uplink sends in each window, as the lab counts it, over its limit.

    It sends nothing while it computes. The gradients of a model of `width` 64 take 2.5 s, and those of 128 about 8 s.
    """
    model = ("--set", f"model.args={{width={width}, layers=1, heads=1}}")
    with two_homes(tmp_path, ("h-2", "home")) as homes:
        host = homes.start("host", "host", "job.toml", *model, *ALL_REDUCE, "--set", "run.log_every=1")
        invitation = until(host, "invitation")["invitation"]
        friend = homes.start("friend", "join", invitation, "--threads", "1", "--upload-limit", "1 Mbps")
        train_together(friend)
        samples = []
        for _ in range(total_s + 1):
            status = homes.lab.status()
            samples.append((status["seconds"], status["hosts"][2]["sent_bytes"]))
            time.sleep(1)
        summary = stop(friend)
        stop(host)
    rates = [(b[1] - a[1]) / (b[0] - a[0]) / LIMIT for a, b in zip(samples, samples[window_s:], strict=False)]
    print(f"{min(rates):.3f} to {max(rates):.3f} of the limit")  # noqa: T201 - shown with -s
    (log,) = (tmp_path / "host").glob("runs/*/1/events/*.jsonl")
    assert "silent for" not in log.read_text() and not summary["failures"]
    return rates


@pytest.mark.usefixtures("own_labs")
def test_a_member_keeps_to_its_limit(tmp_path: Path) -> None:
    (rate,) = upload_rates(tmp_path, width=64, window_s=6, total_s=6)
    assert 0.5 < rate < 1.1  # on a busy machine, a step's computation is a good part of so short a window


@pytest.mark.slow
@pytest.mark.usefixtures("own_labs")
def test_a_member_stays_within_a_tenth_of_its_limit_over_every_minute(tmp_path: Path) -> None:
    rates = upload_rates(tmp_path, width=128, window_s=60, total_s=180)
    assert min(rates) > 0.9 and max(rates) < 1.1


def test_the_run_plans_with_the_limit(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    started.append(host := node_a.start("host", "job.toml", "--name", "a", "--upload-limit", "1 Mbps", "--json"))
    assert until(host, "upload_limit")["bytes_per_s"] == LIMIT
    started.append(
        friend := machines("b").start("join", until(host, "invitation")["invitation"], "--name", "b", "--json")
    )
    until(friend, "step")
    logs = node_a.home.parent.glob("*/runs/*/1/events/*.jsonl")
    events = [json.loads(line) for log in logs for line in log.read_text().split("\n")[:-1]]
    bandwidths = {event["to"][0]: event["bandwidth_bytes_per_s"] for event in events if event.get("kind") == "link"}
    assert 0.5 * LIMIT < bandwidths["b"] < 1.1 * LIMIT < bandwidths["a"]


@pytest.mark.quick
def test_a_run_remembers_the_limit_until_it_is_lifted(tmp_path: Path) -> None:
    path = tmp_path / "reach.json"
    for given, kept in ((LIMIT, LIMIT), (None, LIMIT), (0.0, 0.0), (None, 0.0)):
        Reach(upload_bytes_per_s=given).settled(path).note(path)
        assert Reach.stored(path).upload_bytes_per_s == kept


@pytest.mark.quick
@pytest.mark.parametrize(
    ("command", "message"),
    [
        (("join", "shoal1", "--upload-limit=5"), "a bandwidth needs a unit"),
        (("host", "job.toml", "--upload-limit=5 kbps"), "too little to stay in a run"),
        (("finetune", "model", "data", "--upload-limit=5 Mbps"), "add --host"),
        (("pretrain", "data", "--upload-limit=5 Mbps"), "add --host"),
    ],
)
def test_a_limit_that_cannot_work_is_refused(shoal: Callable[..., Any], command: tuple[str, ...], message: str) -> None:
    ran = shoal(*command)
    assert ran.status == 2 and "--upload-limit" in ran.err and message in ran.err


@pytest.mark.quick
def test_python_takes_the_same_limit() -> None:
    calls = [partial(api.join, "shoal1"), partial(api.start, "job.toml", host=True)]
    calls += [partial(api.finetune, "model", "data", host=True), partial(api.pretrain, "data", host=True)]
    for call in (*calls, partial(api.share, object())):
        with pytest.raises(UserError, match="too little to stay in a run"):
            call(upload_limit="5 kbps")
