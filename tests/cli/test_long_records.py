"""`shoal finetune` on records of more than 2,048 tokens: the length that it chooses, and what it says of the rest."""

import json
from unittest import mock

import pytest

from resumed_jobs import repeated_finetuning, store
from shoal import job as jobs
from shoal.core import loading
from shoal.errors import Notice
from shoal.launcher import questions
from shoal.preparation import finetuning, job_writing
from shoal.preparation.choices import sequence
from task_jobs import save_model, write_records

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::shoal.errors.Notice")]

FILE = "long.jsonl"
LOST = "30 of 40 records are dropped or cut before their answer ends, because data.sequence is 2048"


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(tmp_path / "model", "llama", num_hidden_layers=1, max_position_embeddings=32_768)
    write_records(tmp_path / FILE, long_prompts([10] * 10 + [4000] * 30))
    return tmp_path


@pytest.fixture
def little_memory(monkeypatch):
    monkeypatch.setattr(sequence, "_fits", lambda job, *_, **__: job.data.sequence <= 3500)


def long_prompts(lengths):
    return [{"question": "fish " * (length + k), "answer": "cod"} for k, length in enumerate(lengths)]


def conversation(k):
    exchange = [{"role": "user", "content": "fish " * (200 + k)}, {"role": "assistant", "content": "cod " * 100}]
    return {"messages": exchange * 20}


def chosen_job(*overrides, **options):
    return finetuning.chosen_job(finetuning.choose("model", [FILE], overrides, **options))


@pytest.mark.parametrize(
    "records",
    [
        long_prompts([10] * 10 + [4000] * 30),
        long_prompts([4000] * 20),
        [{"question": "fish " * k, "answer": "very " * 3000 + "cod"} for k in range(1, 21)],
        [conversation(k) for k in range(20)],
        [{"prompt": "fish " * (3000 + k), "chosen": "cod", "rejected": "oak"} for k in range(20)],
    ],
    ids=["most prompts", "all prompts", "answers", "conversations", "pairs"],
)
def test_the_length_follows_the_records(home, records):
    write_records(home / FILE, records)
    job = chosen_job()
    corpus = loading.load_corpus(job)
    assert not corpus.accounting.truncated and not corpus.accounting.dropped and len(corpus.held_out)
    assert job.data.sequence - 32 < corpus.accounting.length(1.0) <= job.data.sequence


@pytest.mark.parametrize("count", [1, 20])
def test_long_texts_continue_in_windows_of_the_usual_length(home, count):
    write_records(home / FILE, [{"text": "fish " * (5000 + k)} for k in range(count)])
    assert chosen_job(trains=False).data.sequence == 2048


def test_friends_need_no_memory_for_a_few_very_long_records(home):
    write_records(home / FILE, long_prompts([2500] * 39 + [9000]))
    assert chosen_job(trains=False).data.sequence > 9000
    assert 2500 < chosen_job(trains=False, shares_data=True).data.sequence < 2600


def test_a_limit_on_memory_shortens_the_sequence(home):
    save_model(home / "model", "llama", num_hidden_layers=1, max_position_embeddings=2**18, intermediate_size=4096)
    write_records(home / FILE, long_prompts([10] * 10 + [2500] * 3 + [100_000] * 2))
    settings = finetuning.choose("model", [FILE], ["data.held_out=0"], memory_bytes=2e9)
    (length,) = (setting for setting in settings if setting.key == "data.sequence")
    assert 2500 < length.value < 2600 and "do not fit this machine's memory" in length.reason


def test_a_dry_run_warns_with_the_value_that_holds_the_records(shoal, home, little_memory):
    with pytest.warns(Notice, match=f"{LOST}: `--set data.sequence=4064` holds them all"):
        assert shoal("finetune", "model", FILE, "--dry-run").status == 0
    assert sequence.shortfall_of(chosen_job("data.sequence=4064", trains=False)) is None


def test_records_beyond_the_context_need_another_model(shoal, home):
    save_model(home / "model", "llama", num_hidden_layers=1, max_position_embeddings=2048)
    with pytest.warns(Notice, match=f"{LOST}: that is the model's context"):
        assert shoal("finetune", "model", FILE, "--dry-run").status == 0


@pytest.mark.parametrize(("context", "options"), [(2048, ()), (32_768, ("--resume",))])
def test_a_script_loses_records_only_at_a_length_that_it_has_set(shoal, home, little_memory, context, options):
    save_model(home / "model", "llama", num_hidden_layers=1, max_position_embeddings=context)
    with mock.patch("shoal.launcher.internal.fixed.train", return_value=0) as train:
        ran = shoal("finetune", "model", FILE, *options)
        assert (ran.status, train.called) == (2, False)
        assert LOST in ran.err and "`--set data.sequence=2048` accepts the loss" in ran.err
        assert shoal("finetune", "model", FILE, "--set", "data.sequence=2048").status == 0


@pytest.mark.parametrize(("typed", "starts"), [("y\n", True), ("\n", False), ("no\n", False), ("", False)])
def test_a_terminal_asks_before_training(shoal, home, little_memory, monkeypatch, typed, starts):
    monkeypatch.setattr(questions, "is_interactive", lambda: True)
    monkeypatch.setattr(questions, "typed_line", lambda deadline_s: typed)
    with mock.patch("shoal.launcher.internal.fixed.train", return_value=0) as train:
        ran = shoal("finetune", "model", FILE)
    assert LOST in ran.err and "data.sequence=4064" in ran.err and "Train anyway? [y/N]" in ran.err
    assert (ran.status, train.called) == (0 if starts else 2, starts)


@pytest.mark.parametrize("has_moved", [False, True])
def test_a_stored_run_keeps_its_length(home, has_moved):
    stored = jobs.load(job_writing.write_job(finetuning.choose("model", [FILE], ["data.sequence=2048"], trains=False)))
    store(stored.with_values({"folder": str(home / "old")}) if has_moved else stored)
    assert repeated_finetuning("model", FILE).job.data.sequence == 2048


def test_a_nested_configuration_has_the_context_of_its_defaults(home):
    job = chosen_job("data.sequence=64", trains=False)
    (home / "model/config.json").write_text(json.dumps({"text_config": {"model_type": "gemma3_text"}}))
    assert sequence.context_of(job) == 131_072
