"""`shoal finetune` and `shoal.finetune`: the choices, the job file, and runs from the data to an answer."""

import json
import signal
import tomllib
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

import shoal as package
from cli.test_joining import machines, started, until
from miniatures import miniature
from resumed_jobs import repeated_finetuning, store
from shoal import cluster as clusters
from shoal import job as jobs
from shoal import models
from shoal.core import loading
from shoal.core.tasks import load_task
from shoal.data import tokens
from shoal.errors import UserError
from shoal.integrations import in_memory
from shoal.preparation import finetuning, job_writing
from task_jobs import CASES, FILMS, QUESTIONS, save_model, write_records

__all__ = ["machines", "started"]
pytestmark = pytest.mark.system


@pytest.fixture
def home(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    save_model(tmp_path / "model", "llama", num_hidden_layers=2)
    write_records(tmp_path / "fish.jsonl", QUESTIONS)
    capsys.readouterr()
    return tmp_path


def chosen(*overrides, data="fish.jsonl", **options):
    return {each.key: each.value for each in finetuning.choose("model", [data], overrides, **options)}


@pytest.mark.parametrize("name", CASES)
def test_the_task_follows_from_the_model_and_the_data(shoal, tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    case = CASES[name]
    case.write(tmp_path, layers=1).unlink()
    ran = shoal("finetune", "model", case.file if case.records else "images", "--dry-run")
    assert ran.status == 0, ran.err
    (file,) = tmp_path.glob("*.toml")
    assert jobs.load(file).model.task == case.task and f'model.task = "{case.task}"' in ran.out
    assert shoal("data", file).status == 0 and not (tmp_path / "runs").exists()


@pytest.mark.parametrize("name", [name for name, case in CASES.items() if case.records])
def test_records_are_tokenised_once(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    CASES[name].write(tmp_path, layers=1)
    with mock.patch.object(tokens, "write", wraps=tokens.write) as write:
        job = jobs.load(job_writing.write_job(finetuning.choose("model", [CASES[name].file])))
        digest = loading.load_corpus(job).digest()
    assert write.call_count == 1
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "empty"))
    assert loading.load_corpus(job).digest() == digest


@pytest.mark.parametrize("name", ["texts", "dpo", "answers"])
def test_choosing_and_planning_share_one_skeleton_and_one_corpus(shoal, home, monkeypatch, name):
    data = "fish.jsonl"
    if name in CASES:
        CASES[name].write(home, layers=1)
        data = CASES[name].file
    assert shoal("finetune", "model", data, "--dry-run").status == 0  # the verdicts on the architecture are cached
    monkeypatch.setattr("shoal.launcher.internal.running.in_processes", lambda *args, **kwargs: 0)
    with (
        mock.patch.object(models, "build", wraps=models.build) as build,
        mock.patch.object(loading, "_open_corpus", wraps=loading._open_corpus) as open_corpus,
    ):
        ran = shoal("finetune", "model", data)
    assert ran.status == 0, ran.err
    assert build.call_count == 1
    lengths = [call.args[0].job.data.sequence for call in open_corpus.call_args_list]
    (run,) = home.glob("runs/*/1")
    assert lengths[1:] == [jobs.load(run / "job.toml").data.sequence]  # the first opening measures the records

    (file,) = {*home.glob("*.toml")} - {home / "job.toml"}
    assert shoal("train", file, "--workers", 1).status == 0
    assert (run.parent / "2/plan.json").read_text() == (run / "plan.json").read_text()


def test_the_sequence_holds_the_records_but_not_an_outlier(home):
    assert chosen()["data.sequence"] == 32
    write_records(home / "fish.jsonl", [*QUESTIONS, {"question": "fish " * 100, "answer": "cod"}])
    assert chosen()["data.sequence"] == 128
    write_records(home / "fish.jsonl", [*QUESTIONS * 50, {"question": "fish " * 1000, "answer": "cod"}])
    assert chosen()["data.sequence"] == 32
    save_model(home / "model", "llama", max_position_embeddings=16)
    assert chosen()["data.sequence"] == 16
    (home / "prose.txt").write_text("the cod swims . " * 400)
    assert chosen(data="prose.txt").items() >= {"data.source": "shards", "data.sequence": 16}.items()


def test_a_step_has_at_most_eight_records_unless_more_workers_need_samples(home):
    packed = ("data.sequence=128", "data.pack=true")
    assert [chosen(*packed, **options)["batch.size"] for options in ({}, {"workers": 3})] == [1, 3]
    assert chosen("data.pack=false")["batch.size"] == 8
    assert chosen().items() >= {"data.pack": "dynamic", "batch.size": 8}.items()
    assert "data.pack" not in chosen(private=True)


@pytest.mark.parametrize("given", [(), ("data.sequence=128", "data.pack=true")])
def test_hosting_changes_no_setting(home, given):
    assert chosen(*given, shares_data=True) == chosen(*given)


def test_a_hosted_job_with_a_period_names_the_algorithm_that_has_it(home):
    assert chosen("mixing.period=2", shares_data=True)["mixing.name"] == "adaptive"


def test_a_run_that_was_begun_with_windows_resumes_with_them(shoal, home):
    command = ("finetune", "model", "fish.jsonl", "--set", "run.sample=0", "--json")
    assert shoal(*command, "--steps", "2", "--set", "data.pack=true").status == 0
    resumed = shoal(*command, "--steps", "3", "--resume")
    assert resumed.status == 0, resumed.err
    lines = [json.loads(line) for line in resumed.out.splitlines()]
    assert [line["first_step"] for line in lines if line["kind"] == "start"] == [2]
    assert jobs.load(home / "runs/fish/1/job.toml").data.pack is True


def test_a_hosted_run_that_was_begun_with_a_window_for_each_of_four_members_keeps_its_batch(home):
    given = ("data.sequence=128",)
    file = job_writing.write_job(finetuning.choose("model", ["fish.jsonl"], [*given, "data.pack=true", "batch.size=4"]))
    store(jobs.load(file), hosted=True)
    resumed = repeated_finetuning("model", "fish.jsonl", *given, hosted=True).job
    assert (resumed.data.pack, resumed.batch.size) == (True, 4)


@pytest.mark.parametrize(
    ("task", "rates"), [("causal-lm", [2e-3, 2e-3, 1e-3, 3e-4, 2e-4]), ("dpo", [1e-4, 8e-5, 6e-5, 3e-5, 2e-5])]
)
def test_only_narrow_language_models_take_more_than_the_usual_rate(home, task, rates):
    job = finetuning.chosen_job(finetuning.choose("model", ["fish.jsonl"])).with_values({"model.task": task})
    chosen_rates = [load_task(job).learning_rate(width, adapter=True)[0] for width in (576, 768, 960, 2048, 4096)]
    assert [float(f"{rate:.0e}") for rate in chosen_rates] == rates


def test_a_run_that_was_begun_at_another_rate_resumes_with_it(home):
    store(jobs.load(job_writing.write_job(finetuning.choose("model", ["fish.jsonl"], ["optimizer.lr=8e-4"]))))
    assert repeated_finetuning("model", "fish.jsonl").job.optimizer.lr == 8e-4 != chosen()["optimizer.lr"]


def test_the_choices_say_what_has_adapters(home):
    miniature("mixtral", num_hidden_layers=1).save_pretrained(home / "model")
    settings = {each.key: each for each in finetuning.choose("model", ["fish.jsonl"], trains=False)}
    assert (
        "adapters on 4 layers (q_proj, k_proj, v_proj, o_proj); no adapters on" in settings["model.adapt.name"].reason
    )
    assert settings["model.adapt.experts"].value is False


def test_given_values_are_kept_and_the_others_adapt(home):
    usual = chosen()
    full = chosen("model.adapt.name=none", "run.steps=400", "batch.micro=16")
    assert usual["model.adapt.name"] == "lora" and usual["run.epochs"] == 3
    assert full["optimizer.lr"] == pytest.approx(usual["optimizer.lr"] / 10)
    assert chosen("model.adapt.rank=4").items() >= {"model.adapt.name": "lora", "model.adapt.rank": 4}.items()
    assert not {"model.adapt.rank", "run.epochs"} & full.keys()
    assert (full["schedule.warmup"], full["batch.size"]) == (20, 16)


def test_a_job_file_is_reused_but_never_overwritten(shoal, home):
    name = 'my "fish" #1 [é].jsonl'
    (home / "fish.jsonl").rename(home / name)
    written = [json.loads(shoal("finetune", "model", name, "--dry-run", "--json").out)["file"] for _ in range(2)]
    assert written == ["my-fish-1.toml"] * 2
    assert tomllib.loads(Path(written[0]).read_text())["data"]["files"] == [name]
    Path(written[0]).write_text("# edited by hand\n")
    assert "wrote my-fish-1-2.toml" in shoal("finetune", "model", name, "--dry-run").out
    assert Path(written[0]).read_text() == "# edited by hand\n"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["model", "absent.jsonl"], "DATA: no file matches"),
        (["./absent", "fish.jsonl"], "absent"),
        (["model", "fish.jsonl", "--task", "dop"], "did you mean 'dpo'"),
        (["model", "fish.jsonl", "--epochs", "0"], "run.epochs"),
        (["model", "fish.jsonl", "--set", "optimizer.lr=-1"], "--set optimizer.lr=-1"),
        (["model", "fish.jsonl", "--port", "4433"], "add --host"),
        (["model", "fish.jsonl", "--host", "--memory", "plenty"], "--memory"),
    ],
)
def test_a_mistake_gives_one_line_and_writes_nothing(shoal, home, arguments, message):
    ran = shoal("finetune", *arguments)
    assert ran.status == 2 and message in ran.err and ran.err.count("\n") == 1, ran.err
    assert {path.name for path in home.iterdir()} == {"model", "fish.jsonl"}


def test_the_command_trains_resumes_and_its_job_file_gives_the_same_run(shoal, home):
    def summary(*arguments):
        ran = shoal(*arguments, "--json")
        assert ran.status == 0, ran.err
        return json.loads(ran.out.splitlines()[-1])

    command = ("finetune", "model", "fish.jsonl", "--validation", "held.jsonl")
    write_records(home / "held.jsonl", QUESTIONS[:2])
    command += ("--set", "optimizer.lr=0.02", "--set", "run.sample=0")
    first = summary(*command, "--epochs", "8")
    assert first["held_out_loss"] < first["held_out_before"] / 2 and first["workers"] == 1
    resumed = summary(*command, "--epochs", "10", "--resume")
    assert resumed["folder"] == first["folder"] and resumed["step"] > first["step"]
    assert summary("train", "fish.toml", "--workers", 1)["digests"] == first["digests"]


def test_with_host_a_friend_joins(machines, started):
    a = machines("a")
    b = machines("b")
    save_model(a.home / "model", "bert", num_hidden_layers=2)
    write_records(a.home / "films.csv", FILMS * 4)
    hosting = ("--host", "--name", "first", "--memory", "3 GB")
    started.append(host := a.start("finetune", "model", "films.csv", *hosting, "--steps", "1000000", "--json"))
    started.append(friend := b.start("join", until(host, "invitation")["invitation"], "--name", "b", "--json"))
    until(friend, "step")
    for program in (friend, host):
        program.send_signal(signal.SIGINT)
        summary = until(program, "summary")
        assert summary["task"] == "classification" and summary["sent_bytes"] > 0
        program.communicate()
    assert "shoal host runs/films-open/1 --memory '3 GB'" in summary["next"][-1]
    (device,) = clusters.load(next(a.home.glob("runs/*/1/cluster.toml"))).devices
    assert device.name.startswith("first-") and device.memory_bytes == 3e9


def test_tables_and_numpy_values_become_records(home):
    pandas = pytest.importorskip("pandas")
    table = pandas.DataFrame({"text": ["fine", "dull"], "label": np.arange(2)})
    for data in (table, [{"text": text, "label": n} for text, n in zip(table.text, np.arange(2), strict=True)]):
        (path,) = in_memory.paths_of(data, home)
        assert Path(path).read_text() == '{"text": "fine", "label": 0}\n{"text": "dull", "label": 1}\n'
    for wrong in ([], [1], {"text": ["fine"]}, [{"text": object()}]):
        with pytest.raises(UserError):
            package.finetune("model", wrong)


def test_the_commands_that_a_refusal_lists_keep_the_options(shoal, home):
    write_records(home / "two.jsonl", [{"prompt": "a", "completion": "cod", "response": "oak"}] * 4)
    ran = shoal("finetune", "model", "two.jsonl", "--host", "--memory", "1 GB", "--dry-run")
    assert ran.status == 2 and ran.err.count("shoal finetune model two.jsonl --host --memory '1 GB' --set") == 2
