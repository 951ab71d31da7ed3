"""Secure, differentially private rounds of a pretrained model's adapter, in real processes."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from safetensors.torch import load_file

import miniature
from cli.conftest import Ran
from cli.test_joining import JOB, Machine, machines, node_a, started, until, until_each
from forks import Program

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]


def test_train_shows_the_budget_and_ends_when_it_is_spent(shoal: Callable[..., Ran], tmp_path: Path) -> None:
    job = miniature.write_job(tmp_path, layers=1)
    settings = (
        *("plan.name=data-parallel", "run.steps=20", "mixing.period=2", "mixing.secure=true"),
        *("mixing.privacy={clip=0.01, noise=2.0, epsilon=3.5}", "model.adapt.average=alternate", "model.adapt.turn=1"),
    )
    arguments = [word for setting in settings for word in ("--set", setting)]
    ran = shoal("train", job, "--recipe", "fedprox", *arguments, "--runs", tmp_path / "out")
    assert ran.status == 0, ran.err
    assert "privacy budget: ε 0 of 3.5 spent at δ 1e-05; this member can take part in 2 rounds" in ran.out
    assert "the run ends: 2 of 2 members have spent their privacy budget" in ran.out
    (folder,) = (tmp_path / "out").glob("*/1")
    summary = json.loads((folder / "summary.json").read_text())
    assert (summary["status"], summary["step"], len(set(summary["digests"].values()))) == ("done", 6, 1)
    assert f"privacy     ε {summary['privacy']['epsilon']:.3g} of 3.5" in ran.out
    assert summary["next"] == [f"shoal export {folder}"] and shoal("export", folder).status == 0
    assert all(tensor.any() for tensor in load_file(folder / "export" / "adapter_model.safetensors").values())


@pytest.mark.parametrize(("noise", "warned"), [(0.5, False), (50.0, True)])
def test_noise_that_overwhelms_the_updates_is_named(
    shoal: Callable[..., Ran], tmp_path: Path, noise: float, warned: bool
) -> None:
    settings = ("plan.name=data-parallel", f"mixing.privacy={{clip=0.01, noise={noise}, epsilon=1000.0}}")
    arguments = [word for setting in settings for word in ("--set", setting)]
    job, runs = miniature.write_job(tmp_path, layers=1), tmp_path / "out"
    ran = shoal("simulate", job, "--recipe", "fedavg", "--steps", 1, *arguments, "--runs", runs)
    assert ran.status == 0 and ("with 2 members, a round's noise is" in ran.out) == warned


def test_a_host_waits_for_a_second_member_and_each_keeps_its_own_ledger(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    mixing = 'name = "federated", period = 2, secure = true, privacy = { clip = 0.01, noise = 2.0, epsilon = 3.5 }'
    (node_a.home / "job.toml").write_text(f"mixing = {{ {mixing} }}{JOB}")
    started.append(host := node_a.start("host", "job.toml", "--name", "a", "--json"))
    reports = until_each(host, "invitation", "note")
    invitation = reports["invitation"]["invitation"]
    other = machines("b")
    assert "is skipped: it needs the updates of at least 2 members" in reports["note"]["text"]
    started.append(friend := other.start("join", invitation, "--name", "b", "--json"))
    host_out, friend_out = host.communicate()[0], friend.communicate()[0]
    for machine, program, out in ((node_a, host, host_out), (other, friend, friend_out)):
        summary = json.loads(out.splitlines()[-1])
        assert program.returncode == 0 and summary["privacy"]["exhausted"]
        assert summary["privacy"]["own"] == pytest.approx(2.943, abs=1e-3)  # a third round would exceed 3.5
        (ledger,) = (machine.home / summary["folder"]).glob("privacy/*.json")
        assert json.loads(ledger.read_text())["releases"] == [[2.0, 2]]
    assert "wrote" in other.run("export", json.loads(friend_out.splitlines()[-1])["folder"])


def test_a_member_that_joins_again_with_another_runs_folder_keeps_its_spent_budget(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    mixing = 'name = "federated", period = 2, privacy = { clip = 0.01, noise = 50.0, epsilon = 1e6 }'
    (node_a.home / "job.toml").write_text(f"mixing = {{ {mixing} }}{JOB}")
    started.append(host := node_a.start("host", "job.toml", "--name", "a", "--json"))
    invitation, other = until(host, "invitation")["invitation"], machines("b")
    started.append(friend := other.start("join", invitation, "--name", "b", "--json"))
    assert until(friend, "privacy")["own"] == 0
    while not (spent := until(friend, "privacy")["own"]):
        pass
    friend.send_signal(signal.SIGINT)
    friend.communicate()
    started.append(again := other.start("join", invitation, "--name", "c", "--runs", "elsewhere", "--json"))
    assert until(again, "privacy")["own"] >= spent
