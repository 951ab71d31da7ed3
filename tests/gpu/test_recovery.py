"""Runs that repair themselves on the accelerator of `gpu.stand_in`, through the commands that a user types."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import forks
import tiny_llama
from cli.test_joining import Machine, machines, started, until
from gpu.test_stand_in import INSTALL
from shoal.core.plan import Plan
from shoal.devices.heap import MEMBER_BYTES

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

__all__ = ["machines", "started"]

STEPS = 3
DEADLINE_S = 580
SMALL = {"num_hidden_layers": 1, "hidden_size": 96, "intermediate_size": 256}
SETTINGS = ("--set", "batch.size=8", "--set", "schedule.name=constant", "--set", "optimizer.lr=1e-3")
RETRIES = "from gpu import spare_servers; spare_servers.for_retries()"


def shoal(home: Path, *words: str, prelude: str = "", **variables: object) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {name: str(value) for name, value in variables.items()}
    environment.pop("SHOAL_DEVICE", None)
    program = f"{INSTALL}\n{prelude}\nfrom shoal.cli.main import main; main()"
    return forks.run([sys.executable, "-c", program, *words], cwd=home, environment=environment, timeout=DEADLINE_S)


def finetune(home: Path, *options: str, steps: int = STEPS, **variables: Any) -> dict[str, list[dict[str, Any]]]:
    """The reports of a run that finishes, by kind."""
    ran = shoal(home, *tiny_llama.finetune(steps, *SETTINGS, *options), **variables)
    assert ran.returncode == 0, ran.stderr + "".join(log.read_text() for log in home.glob("runs/tiny/*/logs/*"))
    reports = [json.loads(line) for line in ran.stdout.splitlines()]
    return {each["kind"]: [report for report in reports if report["kind"] == each["kind"]] for each in reports}


def loss_of(reports: dict[str, list[dict[str, Any]]]) -> float:
    return reports["summary"][0]["held_out_loss"]


def planned(home: Path) -> float:
    return Plan.from_json((home / "runs/tiny/1/plan.json").read_text()).planned_bytes("worker-0")


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> tuple[float, float]:
    """The loss of a run on a sound device with ample memory, and the bytes that its plan needs."""
    home = tmp_path_factory.mktemp("undisturbed")
    tiny_llama.write_inputs(home, words=6, **SMALL)
    reports = finetune(home)
    assert "replanned" not in reports and "note" not in reports
    assert loss_of(reports) < reports["summary"][0]["held_out_before"] - 0.01
    return loss_of(reports), planned(home)


@pytest.fixture
def home(tmp_path: Path) -> Path:
    tiny_llama.write_inputs(tmp_path, words=6, **SMALL)
    return tmp_path


@pytest.mark.xdist_group("recovery")
def test_a_device_with_a_third_less_memory_than_it_reports_finishes(
    home: Path, undisturbed: tuple[float, float]
) -> None:
    loss, planned_bytes = undisturbed
    reported = 0.55 * planned_bytes  # with more, the plan's margin for activations would absorb the difference
    reports = finetune(home, prelude=RETRIES, STAND_IN_MEMORY=reported, STAND_IN_USABLE=reported * 2 / 3)
    assert "ran out of memory: planning again" in reports["replanned"][0]["text"]
    assert loss_of(reports) == pytest.approx(loss, abs=1e-4)
    assert [folder.name for folder in (home / "runs/tiny").iterdir()] == ["1"]


@pytest.mark.xdist_group("recovery")
def test_a_run_resumes_with_less_free_memory_and_with_a_limit(home: Path, undisturbed: tuple[float, float]) -> None:
    loss, planned_bytes = undisturbed
    finetune(home, steps=1)
    less = {"STAND_IN_MEMORY": 2 * planned_bytes, "STAND_IN_FREE": 0.8 * planned_bytes}
    earlier = finetune(home, "--resume", steps=2, **less)
    assert earlier["start"][0]["first_step"] == 1
    assert planned(home) < 0.8 * planned_bytes
    reports = finetune(home, "--resume", "--memory", f"{planned_bytes / 2e6:.2f} MB")
    assert planned(home) < 0.501 * planned_bytes
    assert reports["start"][0]["first_step"] == 2
    assert loss_of(reports) == pytest.approx(loss, abs=1e-4) != loss_of(earlier)


def test_a_device_that_holds_no_plan_fails_with_a_fix(home: Path) -> None:
    ran = shoal(home, *tiny_llama.finetune(STEPS), STAND_IN_USABLE=1000)
    assert ran.returncode == 2 and "ran out of memory, which other programs hold" in ran.stderr


@pytest.mark.xdist_group("recovery")
@pytest.mark.parametrize(
    ("wrong", "precision", "said"),
    [
        ("fused_attention", "float32", "attention in float32 has a relative error of 0.1"),
        ("addmm", "float32", "a miniature of the model in float32 has a relative error"),
        ("16_bits", "bfloat16", "it passes with float32"),
    ],
)
def test_a_wrong_kernel_is_detected_and_avoided(
    home: Path, undisturbed: tuple[float, float], wrong: str, precision: str, said: str
) -> None:
    reports = finetune(home, "--set", f"run.precision={precision}", STAND_IN_WRONG=wrong)
    assert said in reports["note"][0]["text"]
    assert loss_of(reports) == pytest.approx(undisturbed[0], abs=1e-4)


@pytest.mark.parametrize("short", ["friend", pytest.param("host", marks=pytest.mark.slow)])
def test_a_pool_finishes_although_a_member_has_a_third_less_memory_than_it_reports(
    machines: Callable[[str], Machine], started: list[forks.Program], short: str
) -> None:
    host, friend = machines("host"), machines("friend")
    tiny_llama.write_inputs(host.home, num_hidden_layers=4, intermediate_size=1152)
    loss = tiny_llama.loss_alone(host, 2)
    device = {"STAND_IN_MEMORY": "13.5e6", "STAND_IN_USABLE": "9e6"}  # it reports room for two layers, and holds one
    (host if short == "host" else friend).environment |= device
    preludes = {name: f"{INSTALL}\n{RETRIES}" if name == short else "" for name in ("host", "friend")}
    offer = ("--memory", f"{MEMBER_BYTES + 17.5e6:.0f} B")  # for three layers
    offers = {name: () if name == short else offer for name in ("host", "friend")}
    hosting = host.start(*tiny_llama.finetune(2, *tiny_llama.POOL, *offers["host"]), prelude=preludes["host"])
    started.append(hosting)
    invitation = until(hosting, "invitation")["invitation"]
    started.append(joining := friend.start("join", invitation, "--json", *offers["friend"], prelude=preludes["friend"]))
    assert "ran out of memory" in until(hosting if short == "host" else joining, "replanned")["text"]
    for program in (hosting, joining):
        assert until(program, "summary")["held_out_loss"] == loss
        assert program.wait() == 0


def test_waiting_for_the_queue_blocks_no_other_thread() -> None:
    program = f"""{INSTALL}
import threading, torch
from shoal.devices import gpu

device = torch.device("standin", 0)
waiting = threading.Thread(target=gpu.synchronize, args=(device,), daemon=True)
waiting.start()
waiting.join(0.2)
with gpu.gpu_of(device).computing():
    assert float(torch.ones(3).to(device).sum()) == 3.0
assert waiting.is_alive()
"""
    program += "import os; os._exit(0)"
    ran = forks.run([sys.executable, "-c", program], environment=os.environ | {"STAND_IN_QUEUE_S": "600"}, timeout=60)
    assert ran.returncode == 0, ran.stderr


def test_doctor_trains_and_its_report_names_nothing_personal(tmp_path: Path) -> None:
    smaller = f"from shoal.analysis.doctor import training; training.SIZES |= {SMALL}; training.STEPS = 4"
    prelude = f"{smaller}\nfrom gpu import spare_servers; spare_servers.for_doctor()"
    ran = shoal(tmp_path, "doctor", "--train", "--json", prelude=prelude, STAND_IN_WRONG="16_bits")
    findings = [json.loads(line) for line in ran.stdout.splitlines()]
    states = {(finding["check"], finding["state"]) for finding in findings}
    assert {("versions", "ok"), ("training", "ok"), ("training", "warn"), ("losses", "ok")} <= states, ran
    assert ("device", "fail") in states and ran.returncode == 1
    assert any(finding["check"] == "plan" and "planned" in finding["text"] for finding in findings)
    assert not any(word.startswith("/") for finding in findings for word in finding["text"].split())
    assert not [*tmp_path.iterdir()]
