"""Synchronisation algorithms for a fixed set of workers run under `shoal host`; `explain` sees all members."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from cli.test_joining import ALL_REDUCE, JOB, Machine, gate, machines, node_a, started, until
from forks import Program
from pacing import Gate

pytestmark = pytest.mark.system

__all__ = ["gate", "machines", "node_a", "started"]


@pytest.mark.parametrize("mixing", ['name = "far-all-reduce"', 'name = "hierarchical", topology = "ring"'])
def test_two_members_train_with_an_algorithm_for_fixed_workers(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], mixing: str
) -> None:
    (node_a.home / "job.toml").write_text(f"mixing = {{ {mixing} }}{JOB}".replace("size = 8", "size = 32"))
    started.append(host := node_a.start("host", "job.toml", "--name", "a", "--json"))
    invitation = until(host, "invitation")["invitation"]
    started.append(friend := machines("b").start("join", invitation, "--name", "b", "--json"))
    assert len(until(friend, "plan")["layers"]) == 2
    first, second = until(friend, "step"), until(friend, "step")
    assert second["sent_bytes"] > first["sent_bytes"] and second["loss"] < 5.5  # the loss of an untrained model


def test_a_period_alone_makes_members_stream_deltas(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    started.append(host := node_a.start("host", "job.toml", "--set", "mixing.period=2", "--json"))
    started.append(machines("b").start("join", until(host, "invitation")["invitation"], "--json"))
    while "local steps, with one bit per parameter every 2 steps" not in until(host, "note")["text"]:
        pass


def test_a_misspelt_option_is_compared_with_those_of_the_default_algorithm(node_a: Machine) -> None:
    refused = node_a.start("host", "job.toml", "--set", "mixing.perod=2")
    assert "period" in refused.communicate()[1] and refused.returncode == 2


def test_a_joiner_explains_the_whole_run(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], gate: Gate
) -> None:
    other = machines("b")
    (node_a.home / "job.toml").write_text(JOB.replace("1000000", "16"))
    gate.hold(2)
    started.append(host := node_a.start("host", "job.toml", "--name", "a", "--json", *ALL_REDUCE))
    invitation = until(host, "invitation")["invitation"]
    started.append(friend := other.start("join", invitation, "--name", "b", "--json"))
    peers = until(friend, "start")["peers"]
    gate.open()

    losses = [until(program, "summary")["held_out_loss"] for program in (host, friend)]
    assert len(peers) == 2 and losses[0] == losses[1]
    friend.communicate()
    explained = json.loads(other.run("explain", "runs/tiny-open/1", "--json"))
    assert sorted(explained["workers"]) == peers and explained["waited_for"]
