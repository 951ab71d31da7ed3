"""The built-in rewards, and what becomes of a reward function that fails."""

from __future__ import annotations

import json
import sys
from contextlib import closing
from dataclasses import replace

import cloudpickle
import psutil
import pytest

from shoal.rewards.execution import executes_answers
from shoal.rewards.functions import RewardFailed, RewardFunctions
from shoal.rewards.pickled import module_text
from shoal.rewards.process import Call

FUNCTIONS = """
import ast, os, re, signal, subprocess, sys

def raises(**kwargs): return 1 / 0
def hangs(**kwargs): return re.fullmatch("(a+)+", "a" * 99 + "b")
def exits(**kwargs): os._exit(0)
def infinite(**kwargs): return [0, float("inf")]
def undefined(**kwargs): return [float("nan"), 0]
def short(**kwargs): return [0]
def scalar(**kwargs): return 1.0
def needs_column(solution): return solution
def annotated(completions: ImportedForTypeCheckers): return [len(text) for text in completions]
def calculates(completions): return [eval(re.search("<answer>(.*)</answer>", text)[1]) for text in completions]
def starts(completions): return [subprocess.run([sys.executable, "-Sc", text]).returncode for text in completions]
def parses(completions): return [len(ast.parse(text).body) for text in completions]

def chatty(prompts, completions):
    print("a line")
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # only the main thread may
    return [len(prompts[0] + completions[0]), os.getpid()]
"""


def call(*texts, truncated=False, **record):
    record = {"prompt": "Why?", "answer": "", "pattern": "", "columns": {}, **record}
    return Call(
        record=record,
        texts=[*texts],
        answers=[text.rpartition("</think>")[2] for text in texts],
        tokens=[[1]] * len(texts),
        truncated=[truncated] * len(texts),
        state={},
    )


@pytest.fixture(scope="module")
def functions(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rewards")
    (folder / "own.py").write_text(FUNCTIONS)
    with closing(RewardFunctions(folder, 60.0)) as functions:
        yield functions


@pytest.mark.parametrize(
    ("name", "record", "right", "wrong"),
    [
        ("exact", {"answer": "New York"}, " new  york.\n", "New York or Paris"),
        ("number", {"answer": "2 × 600\n#### 1,200"}, "It is 1200.0 dollars.", "1200, 1300 or 1400"),
        ("pattern", {"pattern": "<a>.*</a>"}, "<a>1\n2</a>", "<a>1</a> and more"),
        ("pattern", {"pattern": "<think>.+</think>Yes"}, "<think>Hm</think>Yes", "Yes"),
        ("exact", {"answer": "<think>Well</think> Yes"}, "<think>Hm</think>Yes", "<think>Yes</think>No"),
        ("exact", {"answer": '["Yes", "Indeed"]', "accepted": ["Yes", "Indeed"]}, "indeed", "Yes, Indeed"),
        ("json", {"answer": "[1, 2]", "accepted": ["1", "2"]}, "[1,2]", "[1]"),
        ("json", {}, '{"a": 1}', '{"a": NaN}'),
        ("json", {"answer": '{"a": 1, "b": 2}'}, '{"b":2,"a":1}', "{}"),
    ],
)
def test_a_built_in_reward_needs_a_right_and_complete_answer(functions, name, record, right, wrong):
    assert functions.rewards(name, call(right, wrong, "", **record)) == [1, 0, 0]
    assert functions.rewards(name, call(right, truncated=True, **record)) == [0]


@pytest.mark.parametrize(
    ("name", "executes"), [("own:calculates", True), ("own:starts", True), ("own:parses", False), ("json", False)]
)
def test_a_function_that_executes_answers_is_recognised(functions, name, executes):
    assert executes_answers(functions, name, call) == executes


def test_a_record_without_an_answer_gets_no_reward(functions):
    assert functions.rewards("exact", call("")) == [None]


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("own:raises", r"raised ZeroDivisionError: division by zero \(own.py:4\)"),
        ("own:infinite", "returned inf for the answer 'no'"),
        ("own:undefined", "returned nan for the answer 'yes'"),
        ("own:short", "returned a list of 1 instead of 2"),
        ("own:scalar", "returned 1.0 instead of a list"),
        ("own:needs_column", "needs solution, but as in TRL it gets the lists prompts, completions"),
        ("own:raise_s", "did you mean 'raises'"),
        ("own:exits", "ended its process"),
    ],
)
def test_a_failure_is_described_and_later_calls_work(functions, name, message):
    with pytest.raises(RewardFailed, match=message):
        functions.rewards(name, call("yes", "no"))
    assert functions.rewards("own:chatty", call("yes", "no"))[0] == 7


@pytest.mark.system
def test_a_function_that_hangs_in_c_is_killed(tmp_path):
    (tmp_path / "own.py").write_text(FUNCTIONS)
    functions = RewardFunctions(tmp_path, 2.0)
    _, pid = functions.rewards("own:chatty", call("yes", "no"))
    with pytest.raises(RewardFailed, match="did not return within 2 s"):
        functions.rewards("own:hangs", call("yes", "no"))
    assert not psutil.pid_exists(int(pid))


WEATHER = {"name": "weather", "arguments": {"city": "Oslo", "days": 2}}
TAGGED = f"<tool_call>{json.dumps(WEATHER)}</tool_call>"


@pytest.mark.parametrize("name", ["json", "exact", "number"])
def test_a_reference_with_a_tool_call_is_earned_only_by_that_call(functions, name):
    same = {"name": "weather", "arguments": {"days": 2.0, "city": "Oslo"}}
    answers = replace(call("{}", "2", "", "", calls=[WEATHER]), calls=[[], [], [{**WEATHER, "arguments": {}}], [same]])
    assert functions.rewards(name, answers) == [0, 0, 0, 1]


def test_a_tool_call_in_the_text_of_a_reference_is_no_licence_for_any_json(functions):
    assert functions.rewards("json", call("{}", TAGGED.replace("Oslo", "Lima"), TAGGED, answer=TAGGED)) == [0, 0, 1]


def test_annotations_need_not_be_defined(functions):
    assert functions.rewards("own:annotated", call("four")) == [4]


def test_a_function_that_another_python_has_pickled_is_refused_until_its_source_replaces_it(tmp_path):
    text = module_text(cloudpickle.dumps({"length": lambda completions: [*map(len, completions)]}))
    minor = sys.version_info.minor
    as_released = text.replace(f"Python 3.{minor}", "the same Python")
    texts = {
        "own": text,
        "released": as_released,
        "source": "def length(completions): return [*map(len, completions)]",
        "newer": text.replace(f"Python 3.{minor}", "Python 3.99"),
        "older": as_released.replace(f"python3{minor}.zip", "python311.zip"),
    }
    for name, content in texts.items():
        (tmp_path / f"shoal_rewards_{name}.py").write_text(content)
    with closing(RewardFunctions(tmp_path, 60.0)) as functions:
        for name in ("own", "released", "source"):
            assert functions.rewards(f"shoal_rewards_{name}:length", call("four")) == [4]
        for name, python in {"newer": "3.99", "older": "3.11"}.items():
            with pytest.raises(RewardFailed, match=f"pickled by Python {python}, .* source of its functions"):
                functions.rewards(f"shoal_rewards_{name}:length", call("four"))
