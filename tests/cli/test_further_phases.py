"""`shoal pretrain --from` and `--shares`, samples during a run, `shoal evaluate --tasks` and the model card."""

from __future__ import annotations

import json
import math
import random
import shlex
import shutil
import tomllib
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

import forks
import llama_cpp
import shoal as api
from cli.test_chat import succeeds
from cli.test_joining import Machine, gate, machines, started, until
from cli.test_pretrained_model import PROMPT, WINDOW, loaded, write_corpus
from pacing import Gate
from shoal.analysis.predict import pretraining as timing
from shoal.core import loading
from shoal.data.packing import IGNORE
from shoal.errors import Notice
from shoal.job import load
from shoal.preparation.prepare import read
from shoal.processes.forkserver import ForkServer
from shoal.runtime.loop.folder import RunFolder
from shoal.utils.text import count
from task_jobs import write_records

pytestmark = pytest.mark.system

__all__ = ["gate", "machines", "started"]

Shoal = Callable[..., Any]
FIRST = "runs/fish/1"
SHORT = ("--set=batch.size=4", "--set=run.eval_batches=12", "--threads=1")
TASK = """\
task: reef
dataset_path: json
dataset_kwargs: {data_files: {test: reef.jsonl}}
test_split: test
output_type: multiple_choice
doc_to_text: question
doc_to_choice: choices
doc_to_target: label
metric_list: [{metric: acc}, {metric: acc_norm}]
"""


def step_s(timer: object, given: object, recipe: Any) -> float:
    return recipe.flops_per_step / 1e9


@pytest.fixture(scope="module")
def first_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project with a finished run, which has kept a checkpoint of step 10."""
    home = tmp_path_factory.mktemp("first")
    write_corpus(home)
    words = random.Random(0).choices(["reef", "tide", "kelp", "gull", "sand"], k=3000)
    (home / "club.txt").write_text(" ".join(words))
    (home / "reef.yaml").write_text(TASK)
    choices = [["swims past", "sings loud"], ["walks", "flies", "swims", "hums"]]
    questions = [{"question": f"Fish {n}", "choices": choices[n % 2], "label": n % 3 % 2} for n in range(12)]
    write_records(home / "reef.jsonl", questions)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home)
        patch.setattr(timing.Measured, "__call__", step_s)
        patch.setattr(ForkServer, "start", lambda *_: forks.server())
        settings = {"data.sequence": WINDOW, "batch.size": 4, "run.checkpoint_every": 10}
        api.pretrain("fish.jsonl", size="50k", steps=20, threads=1, settings=settings, quiet=True)
    return home


@pytest.fixture
def home(first_run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(timing.Measured, "__call__", step_s)
    shutil.copytree(first_run, tmp_path / "home")
    monkeypatch.chdir(tmp_path / "home")
    return tmp_path / "home"


def reports(shoal: Shoal, *arguments: object) -> list[dict[str, Any]]:
    return [json.loads(line) for line in succeeds(shoal, *arguments, "--json").splitlines()]


def of_kind(lines: list[dict[str, Any]], kind: str) -> list[dict[str, Any]]:
    return [line for line in lines if line["kind"] == kind]


def contents(folder: str) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def corpus_of(run: str) -> Any:
    return loading.load_corpus(read(RunFolder(Path(run))).job)


def plain_losses(model: Any, windows: Any, most: int) -> torch.Tensor:
    """Those of transformers for the first windows, as [windows, positions]; NaN without a target."""
    inputs, targets = windows.batch(range(min(most, len(windows))))
    with torch.no_grad():
        losses = torch.nn.functional.cross_entropy(model(inputs).logits.mT, targets, reduction="none")
    return losses.masked_fill(targets == IGNORE, math.nan)


def test_the_suggested_command_goes_on_with_unseen_text_and_leaves_the_source(shoal: Shoal, home: Path) -> None:
    before = contents(FIRST)
    first = json.loads(Path(FIRST, "summary.json").read_text())
    assert first["next"][-1] == f"shoal pretrain fish.jsonl --from {FIRST} --tokens 5.12k"
    lines = reports(shoal, *shlex.split(first["next"][-1])[1:], *SHORT[:1], "--threads=1")

    summary = lines[-1]
    assert (summary["folder"], summary["step"]) == ("runs/fish-phase-2/1", 20)
    assert summary["held_out_before"] == pytest.approx(first["held_out_loss"], rel=1e-4)
    assert summary["held_out_loss"] < first["held_out_loss"]
    assert summary["sample"].startswith("Fish ")
    assert contents(FIRST) == before
    earlier, later = (corpus_of(run).index for run in (FIRST, summary["folder"]))
    size = earlier.windows
    assert 40 < size < 80  # the first run has begun its second pass
    assert sorted([*earlier.ids_at(0, size, 80), *later.ids_at(0, 0, 2 * size - 80)]) == [*range(size)]


def test_a_mixture_with_a_longer_context_is_resumed_shown_and_exported(shoal: Shoal, home: Path) -> None:
    sources = "fish.jsonl", "club.txt", "--shares=3,1", "--from=runs/fish", "--from-step=10"
    command = "pretrain", *sources, f"--set=data.sequence={2 * WINDOW}", *SHORT, "--set=run.eval_every=10"
    begun = reports(shoal, *command, "--steps=15", f"--prompt={PROMPT}", "--prompt=<b>reef")
    (usages,) = (line["sources"] for line in of_kind(begun, "sources"))
    assert [(each["name"], each["share"]) for each in usages] == [("fish", 0.75), ("club", 0.25)]
    (sample,) = (line for line in of_kind(begun, "sample") if line.get("is_interim"))
    assert (sample["step"], sample["text"].startswith(PROMPT), "\n\n<b>reef" in sample["text"]) == (10, True, True)

    printed = succeeds(shoal, *command, "--steps=25", "--resume")
    assert f"\n  | {PROMPT}" in printed.partition("step 20/25  held-out")[2].partition("step 25/25")[0]
    run = "runs/fish-phase-2/1"
    summary = json.loads(Path(run, "summary.json").read_text())
    corpus = corpus_of(run)
    assert Counter(corpus.index.locate(sample)[0] for sample in corpus.index.ids_at(0, 0, 100)) == {0: 75, 1: 25}
    Path(run, "summary.json").unlink()  # as while it trains
    succeeds(shoal, "report", run, "--out=page.html")
    page = Path("page.html").read_text()
    assert all(text in page for text in ("Held-out loss of each source", "A sample, at step 25", "&lt;b&gt;reef"))

    succeeds(shoal, "export", run, "--out=base", "--licence=Apache-2.0")
    model, tokenizer = loaded("base")
    assert model.config.max_position_embeddings == tokenizer.model_max_length == 2 * WINDOW
    losses = plain_losses(model, corpus.held_out, 12)
    for name, loss in summary["held_out_sources"].items():
        own = torch.tensor([each == name for each in corpus.held_out.sources[:12]])
        assert loss == pytest.approx(float(losses[own].nanmean()), rel=1e-4)
    (start,) = Path("runs/models").glob("fish-10-*")
    late = (plain_losses(each, corpus.held_out, 12)[:, WINDOW:].nanmean() for each in (model, loaded(start)[0]))
    assert next(late) < next(late)
    card = Path("base/README.md").read_text()
    assert 'license: "apache-2.0"' in card
    assert f"| parameters | {model.num_parameters():,} |" in card
    assert "| 1 | 2,560 | 64 | fish (100.0%) |" in card
    assert f"| 2 | 12,800 | 128 | fish (75.0%), club (25.0%) | {summary['held_out_bits_per_byte']:.4f} |" in card
    assert str(home) not in card + Path("base/config.json").read_text()


def test_the_plan_names_a_source_that_runs_out(shoal: Shoal, home: Path) -> None:
    with pytest.warns(Notice, match="club is too small") as notices:
        succeeds(shoal, "pretrain", "fish.jsonl", "club.txt", "--shares=1,9", "--size=50k", "--tokens=40k", "--dry-run")
    assert not [each for each in notices if "fish is" in str(each.message)]
    lines = reports(shoal, "pretrain", "fish.jsonl", "club.txt", "--shares=1,9", "--from", FIRST, "--dry-run")
    assert of_kind(lines, "sources")[0]["sources"][1]["passes"] == pytest.approx(4, rel=0.05)
    lines = reports(shoal, "pretrain", "fish.jsonl", "club.txt", "--size=50k", "--epochs=1", "--dry-run")
    assert [each["passes"] for each in of_kind(lines, "sources")[0]["sources"]] == pytest.approx([1, 1], rel=0.03)


@pytest.mark.parametrize("other", ["empty.txt", "README.md", "copy.txt", "val.txt", "./club.txt"])
def test_files_that_belong_together_are_one_corpus(shoal: Shoal, home: Path, other: str) -> None:
    texts = {"empty.txt": "", "README.md": "# Notes", "copy.txt": Path("club.txt").read_text(), "val.txt": "gull " * 99}
    for name, text in texts.items():
        Path(name).write_text(text)
    assert not of_kind(reports(shoal, "pretrain", "club.txt", other, "--size=50k", "--steps=2", "--dry-run"), "sources")


def test_the_plan_counts_tied_embeddings_once(shoal: Shoal, home: Path) -> None:
    succeeds(shoal, "pretrain", "club.txt", "--size=50k", "--set=model.args.tie_word_embeddings=true", "--dry-run")
    model = loading.skeleton(load(Path("club.toml"))).model
    assert f"LFM2 with {count(model.num_parameters())} parameters" in Path("club.toml").read_text()


def save_gpt2(folder: str) -> None:
    """A stand-in for a published model with learned positions."""
    (tokenizer_folder,) = Path("runs/tokenizers").glob("*/")
    tokenizer = transformers.AutoTokenizer.from_pretrained(tokenizer_folder)
    config = transformers.GPT2Config(vocab_size=len(tokenizer), n_positions=32, n_embd=16, n_layer=1, n_head=2)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def check_published(name: str, data: str, **options: Any) -> None:
    run = api.pretrain(data, from_=name, quiet=True, **options)
    job = tomllib.loads((run.folder / "job.toml").read_text())
    summary = json.loads((run.folder / "summary.json").read_text())
    held_out = corpus_of(str(run.folder)).held_out
    losses = plain_losses(loaded(name)[0], held_out, job["run"]["eval_batches"] * job["batch"]["micro"])
    assert (job["optimizer"]["name"], job["model"]["adapt"]["name"]) == ("adamw", "none")
    assert summary["held_out_loss"] < summary["held_out_before"] == pytest.approx(float(losses.mean()), rel=1e-4)


@pytest.mark.usefixtures("shoal")
def test_a_published_model_begins_with_its_own_loss_and_improves(home: Path) -> None:
    save_gpt2("gpt2")
    check_published("gpt2", "club.txt", steps=4, threads=1)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_distilgpt2_begins_with_its_own_loss_and_improves(home: Path) -> None:
    Path("code.txt").write_bytes(Path(random.__file__).read_bytes()[:20_000])
    check_published("distilbert/distilgpt2", "code.txt", tokens="4k", threads=1)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("--from runs/whale", "no such run"),
        ("--from runs/fish --from-step 7", "write one of 10, 20"),
        ("--from runs/unfinished", "add --from-step with one of 10"),
        ("--from runs/fish --size 1M", "keeps its shape"),
        ("--from runs/fish --tokenizer bytes", "another tokenizer"),
        ("--from gpt2 --set data.sequence=64", "has learned 32 positions"),
        ("--from gpt2 --from-step 10", "only a run has checkpoints"),
        ("club.txt --shares 9,1,1", "3 shares for 2 DATA"),
        ("club.txt --shares 1,0", "above a millionth"),
        ("club.txt --shares 9:1", "write e.g. 9,1"),
    ],
)
def test_a_mistake_gets_one_line(shoal: Shoal, home: Path, words: str, text: str) -> None:
    save_gpt2("gpt2")
    shutil.copytree("runs/fish", "runs/unfinished")
    shutil.rmtree("runs/unfinished/1/checkpoints/step-00000020")
    ran = shoal("pretrain", "fish.jsonl", *words.split())
    (line,) = (line for line in ran.err.splitlines() if line.startswith("shoal:"))
    assert (ran.status, text in line) == (2, True), line
    assert not [*Path().glob("*phase*.toml")]


def test_a_local_task_has_the_harness_s_own_score_in_the_report_and_the_card(shoal: Shoal, home: Path) -> None:
    lm_eval = pytest.importorskip("lm_eval")
    scores = json.loads(succeeds(shoal, "evaluate", FIRST, "--tasks=reef.yaml", "--json"))["scores"]
    succeeds(shoal, "export", FIRST, "--out=base")
    manager = lm_eval.tasks.TaskManager(include_path=".", include_defaults=False)
    own = lm_eval.simple_evaluate("hf", "pretrained=./base", ["reef"], device="cpu", task_manager=manager)
    wanted = {metric: own["results"]["reef"][f"{metric},none"] for metric in ("acc", "acc_norm")}
    assert {score["metric"]: score["value"] for score in scores} == wanted
    assert {score["chance"] for score in scores} == {0.375}
    assert json.loads(succeeds(shoal, "evaluate", "base", "--tasks=reef.yaml", "--json"))["scores"] == scores
    assert api.open(FIRST, quiet=True).evaluate(tasks="reef.yaml")["scores"] == scores

    succeeds(shoal, "report", FIRST, "--out=page.html")
    for page in ("page.html", "base/README.md"):
        assert all(text in Path(page).read_text() for text in ("reef", f"{wanted['acc']:.1%} ±", "37.5%"))
    succeeds(shoal, "export", FIRST, "--step=10", "--out=earlier")
    assert "reef" not in Path("earlier/README.md").read_text()
    Path("reef.jsonl").unlink()
    ran = shoal("evaluate", FIRST, "--tasks=reef.yaml")
    assert (ran.status, "check the task's file" in ran.err) == (2, True)
    assert not [*Path(FIRST).glob(".*/")]


def test_a_friend_trains_the_second_phase_of_a_model_that_then_chats_in_llama_cpp(
    first_run: Path, machines: Callable[[str], Machine], gate: Gate, started: list[Any]
) -> None:
    llama_cpp.program("llama-completion")
    host = machines("host")
    friend = machines("friend")
    shutil.copytree(first_run, host.home, dirs_exist_ok=True)
    gate.hold(1)
    words = "fish.jsonl", "club.txt", "--shares=9,1", "--from=runs/fish", "--tokens=8k", "--set=run.eval_every=10"
    started.append(hosting := host.start("pretrain", *words, *SHORT, "--host", "--name=Anna", "--json"))
    started.append(joining := friend.start("join", until(hosting, "invitation")["invitation"], "--name=Ben", "--json"))
    until(joining, "start")
    gate.open()
    assert until(joining, "sample")["text"].startswith("Fish ")
    summaries = [until(program, "summary") for program in (hosting, joining)]
    assert summaries[0]["sample"] == summaries[1]["sample"]
    assert summaries[0]["held_out_sources"] == summaries[1]["held_out_sources"]
    assert [*summaries[1]["held_out_sources"]] == ["fish", "club"]
    assert len(summaries[0]["work_shares"]) == 2
    assert [program.wait(60) for program in started] == [0, 0]

    run = "runs/fish-phase-2-open"
    third = host.run("pretrain", "fish.jsonl", "--from", run, "--steps=2", "--dry-run", "--json")
    assert '"passes_before":' in third
    friend.run("export", run, "--out=base", "--licence=mit")
    write_records(friend.home / "chats.jsonl", [{"question": f"Fish {n}?", "answer": "It swims!"} for n in range(120)])
    friend.run("finetune", "base", "chats.jsonl", "--threads=1")
    friend.run("export", "runs/chats", "--gguf", "--out=chat")
    assert llama_cpp.complete(friend.home / "chat/model.gguf", "Fish 7?", 30, chat=True).startswith("It swims!")
    card = (friend.home / "chat/README.md").read_text()
    assert all(text in card for text in ("pretrained with Shoal", "fish (90.0%), club (10.0%)", "Anna", "Ben", "mit"))
