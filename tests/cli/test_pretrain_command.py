"""`shoal pretrain`, `shoal.pretrain` and `shoal worth --size`: the dial, the job file, resuming and the refusals."""

from __future__ import annotations

import json
import random
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import shoal as api
from shoal.analysis.predict import pretraining as timing
from shoal.errors import Notice
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining import scaling
from shoal.preparation.pretraining.settings import recipe_for, stand_in
from shoal.utils.files import Source

pytestmark = pytest.mark.system

Shoal = Callable[..., Any]
WORDS = [f"{first}{second}" for first in ("sea", "reef", "tide", "fish") for second in ("", "s", "ing", "ed", "ward")]
SMALLEST = ("--set=data.sequence=32", "--set=run.sample=0", "--threads=1")


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("books").mkdir()
    for number in range(20):
        Path("books", f"{number}.txt").write_text(" ".join(random.Random(number).choices(WORDS, k=600)))


def at_speed(monkeypatch: pytest.MonkeyPatch, flops: float) -> None:
    monkeypatch.setattr(timing.Measured, "__call__", lambda self, given, recipe: recipe.flops_per_step / flops)


def reports(shoal: Shoal, *arguments: object) -> dict[str, Any]:
    """The last report of each kind."""
    ran = shoal(*arguments, "--json")
    assert ran.status == 0, ran.err
    return {report["kind"]: report for report in map(json.loads, ran.out.splitlines())}


def test_a_timed_run_is_resumed_whatever_the_speed_is_then(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    command = ("pretrain", "books", "--time", "1m", *SMALLEST, "--set=batch.size=4")
    at_speed(monkeypatch, 4e6)
    first = reports(shoal, *command)
    steps = first["summary"]["step"]
    assert first["expected"]["seconds"] == pytest.approx(60, rel=0.15)
    assert first["summary"]["held_out_loss"] < np.log(259)
    assert Path("books.toml").read_text().startswith("# Written by `shoal pretrain`")
    assert (
        reports(shoal, "train", "books.toml", "--workers=1", "--threads=1")["summary"]["digests"]
        == first["summary"]["digests"]
    )

    at_speed(monkeypatch, 1e12)
    resumed = reports(shoal, *command, "--steps", steps + 2, "--resume")["summary"]
    assert (resumed["folder"], resumed["step"]) == ("runs/books/2", steps + 2)
    assert len(list(Path("runs/tokenizers").glob("*/"))) == 1


def test_a_hosted_job_with_a_period_names_the_algorithm_that_has_it(shoal: Shoal) -> None:
    ran = shoal(
        "pretrain", "books", "--size=200k", "--steps=2", "--host", "--set=mixing.period=2", "--dry-run", *SMALLEST
    )
    assert ran.status == 0, ran.err
    assert tomllib.loads(Path("books.toml").read_text())["mixing"] == {"name": "adaptive", "period": 2}


def test_the_size_sets_the_job_and_a_small_corpus_is_named(shoal: Shoal) -> None:
    with pytest.warns(Notice, match="the corpus is too small: the run reads its .* tokens .* times"):
        ran = shoal("pretrain", "books", "--size", "200k", "--tokens", "1M", "--dry-run", "--threads=1")
    assert ran.status == 0, ran.err
    job = tomllib.loads(Path("books.toml").read_text())
    assert job["run"]["steps"] * job["batch"]["size"] * job["data"]["sequence"] == pytest.approx(1e6, rel=0.01)
    assert job["optimizer"]["name"] == "muon"
    assert job["run"]["keep_best"]
    assert "on this machine, from a trial step" in ran.out
    assert not Path("runs/books").exists()


@pytest.mark.filterwarnings("ignore::shoal.errors.Notice")
def test_a_short_run_evaluates_three_times_on_a_part_of_much_held_out_text(shoal: Shoal) -> None:
    Path("held-out.txt").write_text(" ".join(random.Random(0).choices(WORDS, k=100_000)))
    ran = shoal("pretrain", "books", "--validation", "held-out.txt", "--size", "50k", "--dry-run", "--threads=1")
    assert ran.status == 0, ran.err
    run = tomllib.loads(Path("books.toml").read_text())["run"]
    assert run["steps"] / run["eval_every"] == pytest.approx(3, abs=0.1)


def test_without_a_dial_a_run_takes_an_hour_unless_the_corpus_is_too_small(
    shoal: Shoal, monkeypatch: pytest.MonkeyPatch
) -> None:
    at_speed(monkeypatch, 1e6)
    assert reports(shoal, "pretrain", "books", "--dry-run")["expected"]["seconds"] == pytest.approx(3600, rel=0.1)
    at_speed(monkeypatch, 1e12)
    with pytest.warns(Notice, match=r"the corpus is small: the run reads its .* tokens (3\.9\d|4) times"):
        assert reports(shoal, "pretrain", "books", "--dry-run")["expected"]["seconds"] < 60


def test_a_group_trains_a_larger_model_in_the_same_time(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        timing.Predicted, "__call__", lambda self, given, recipe: recipe.flops_per_step / (1e9 * len(self.cards))
    )
    widths = []
    for cards in ("3060", "3060x16"):
        found = reports(shoal, "pretrain", "books", "--time=10h", "--card", cards, "--host", "--dry-run")
        assert found["expected"]["seconds"] == pytest.approx(36_000, rel=0.01)
        widths.append(tomllib.loads(Path(found["job"]["file"]).read_text())["model"]["args"]["hidden_size"])
    assert widths[0] < widths[1]


def test_worth_gives_the_hours_and_the_traffic(shoal: Shoal) -> None:
    command = ("worth", "--size", "1M", "--tokens", "200M", "--card", "3060x4", "--uplink=100 Gbps")
    command += ("--set=mixing.policy=lossless",)
    prediction = json.loads(shoal(*command, "--json").out)
    assert prediction["steps"] * prediction["tokens_per_step"] == pytest.approx(200e6, rel=0.001)
    assert prediction["corpus_bytes"] == pytest.approx(2 * 200e6, rel=0.001)
    assert 1 < prediction["worth"] <= 4
    gradient_bytes = 4 * scaling.shape_for(1e6).parameters
    assert prediction["sent_bytes"] == pytest.approx(3 * gradient_bytes, rel=0.01)  # one hop, to each of the others
    assert "a friend gets about 99.9 MB of tokens, and the host uploads 300 MB in all" in shoal(*command).out


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("pretrain books --size 1M --time 1h", "--time: --size sets the time already"),
        ("pretrain books --tokens 1M --steps 5", "--steps: --tokens sets the length already"),
        ("pretrain books --set model.pretrained=gpt2", "name it in --from"),
        ("pretrain train.bin --size 1M", "--tokenizer: DATA holds tokens already"),
        ("worth --card 4090", "write --size 124M to pretrain"),
        ("worth gpt2 --size 1M --card 4090", "--size: it describes pretraining"),
    ],
)
def test_a_mistake_gets_one_line(shoal: Shoal, arguments: str, text: str) -> None:
    np.arange(5000, dtype="<u2").tofile("train.bin")
    ran = shoal(*arguments.split())
    assert (ran.status, len(ran.err.splitlines())) == (2, 1), ran.err
    assert text in ran.err
    assert not list(Path().glob("*.toml"))


def test_python_pretrains_on_texts_in_memory() -> None:
    texts = [{"text": path.read_text()} for path in sorted(Path("books").iterdir())]
    settings = {"data.sequence": 32, "batch.size": 4, "run.sample": 0}
    run = api.pretrain(texts, size=50_000, steps=20, settings=settings, threads=1, quiet=True)
    assert run.loss < np.log(len(WORDS)) + 1


@pytest.mark.slow
def test_another_process_times_a_step_as_this_one_does() -> None:
    given = Draft(Source.parse("run.threads = 1\nbatch.size = 2", file=""))
    job = stand_in(given, recipe_for(given, scaling.shape_for(scaling.SMALLEST)))
    assert min(*timing.measure(job, torch.device("cpu")), *timing.measure_apart(job, "cpu")) > 0


def test_a_short_run_has_a_window_for_each_worker(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    at_speed(monkeypatch, 1e9)
    command = ("pretrain", "books", "--size", "60k", "--tokens", 1024, "--set=data.sequence=32", "--workers", 4)
    assert shoal(*command, "--dry-run").status == 0
    job = tomllib.loads(Path("books.toml").read_text())
    assert (job["batch"]["size"], job["run"]["steps"]) == (4, 8)
