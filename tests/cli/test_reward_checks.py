"""``shoal finetune --dry-run`` tries the rewards on the data, and says what would go wrong."""

import warnings
from dataclasses import replace
from pathlib import Path

import pytest

from chat_styles import save_tokenizer
from shoal import job as jobs
from shoal.errors import Notice
from task_jobs import save_model, write_records

pytestmark = pytest.mark.system

FUNCTIONS = """
def same(completions, **columns): return [text == str(value) for text, value in zip(completions, columns["total"])]
def never(completions, answer): return [text == value for text, value in zip(completions, answer)]
def always(completions): return [1.0 for text in completions]
def of_verl(data_source, solution_str, ground_truth): return 1.0
def of_messages(completions, **_): return [len(each[0]["content"]) for each in completions]
"""


@pytest.fixture
def dry_run(shoal, tmp_path, monkeypatch, capsys):
    """Takes a function from a record's number to its further fields. Notices are added to the error output."""
    monkeypatch.chdir(tmp_path)
    Path("01-own.py").write_text(FUNCTIONS)
    save_model(Path("model"), "llama", num_hidden_layers=1, vocab_size=272)

    def run(fields, reward, *settings, style="gemma"):
        save_tokenizer(Path("model"), style)
        write_records(Path("data.jsonl"), [{"question": f"Q{n}", **fields(n)} for n in range(6)])
        Path("data.toml").unlink(missing_ok=True)
        options = [f"--set={setting}" for setting in ("model.adapt.frozen=float32", *settings)]
        capsys.readouterr()
        with warnings.catch_warnings(record=True, action="always", category=Notice) as caught:
            ran = shoal("finetune", "model", "data.jsonl", "--dry-run", "--reward", reward, *options)
        notices = "".join(f"{each.message}\n" for each in caught if issubclass(each.category, Notice))
        return replace(ran, err=ran.err + notices)

    return run


@pytest.mark.parametrize(
    ("fields", "reward", "status", "message"),
    [
        (lambda n: {"answer": n}, "01-own.py:never", 0, "is not earned by most records' own answers"),
        (lambda n: {"answer": n}, "01-own.py:always", 0, "is also earned by the answers of other records"),
        (lambda n: {"answer": f"{n} out of 10"}, "number", 0, "is also earned by the answers of other records"),
        (lambda n: {"answer": n, "total": n, "Body": "b"}, "01-own.py:same", 0, 'nor a reward reads "Body";'),
        (lambda n: {"answer": [f"a{n}", f"b{n}"]}, "exact", 0, "accepts any one item for 6 records"),
        (lambda n: {"answer": "Yes"}, "json", 0, "accepts any JSON for 6 records"),
        (lambda n: {"result": {"value": n}}, "exact", 2, "name it last in data.fields"),
        (lambda n: {}, "01-own.py:of_verl", 2, "needs data_source, solution_str, ground_truth"),
        (lambda n: {}, "01-own.py:of_messages", 2, "completions are texts unless prompts are messages"),
    ],
)
def test_a_finding_takes_one_line(dry_run, fields, reward, status, message):
    ran = dry_run(fields, reward)
    (line,) = ran.err.splitlines()
    assert message in line
    assert ran.status == status


def test_nested_answers_and_choices_are_read(dry_run):
    def fields(number):
        return {"choices": ["Oslo", "Lima"], "reward_model": {"ground_truth": "AB"[number % 2]}}

    assert 'nor a reward reads "choices";' in dry_run(fields, "exact").err
    ran = dry_run(fields, "exact", "data.fields=['question', 'choices', 'reward_model.ground_truth']")
    assert (ran.status, ran.err) == (0, "")
    assert "| B. Lima" in ran.out


def test_answers_get_the_room_that_the_data_or_reasoning_needs(dry_run):
    def worked(number):
        return {"answer": "One more step. " * 14 + f"#### {number}"}

    assert not dry_run(worked, "number").err
    assert jobs.load("data.toml").grpo.max_tokens == 288
    assert "100% of the data's own answers would be cut off" in dry_run(worked, "number", "grpo.max_tokens=64").err
    dry_run(worked, "number", style="qwen3")
    assert jobs.load("data.toml").grpo.max_tokens == 1024
