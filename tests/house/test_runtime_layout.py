"""The step and the run loop name none of their plug-ins, and `runtime` stays easy to search."""

from __future__ import annotations

import ast
import re
from collections import Counter, defaultdict
from pathlib import Path

import pytest

import shoal
from shoal.utils import registry

RUNTIME = Path(shoal.__file__).parent / "runtime"
SOURCES = sorted(RUNTIME.rglob("*.py"))
MOST_FILES = 25
METHODS = ("experts?", "flows?", "coflows?", "federat(ed|ion)", "fedavg", "lora")
TASKS = ("dpo", "grpo", "classif(y|iers?|ication)", "causal lm", "masked lm", "seq2seq", "regression")
PAPERS = ("arxiv", "caramel", "diloco", "drop ?compute", "fusion ?llm", "gwtf", "omni ?learn", "poseidon", "swarm")


def plug_ins_named(line: str) -> list[str]:
    """The names of methods, tasks and papers in `line`, also as parts of identifiers."""
    tasks = [name.replace("-", " ") for name in registry.names("tasks") if name != "custom"]
    pattern = rf"\b(?:{'|'.join([*METHODS, *TASKS, *tasks, *PAPERS])})\b"
    words = re.sub(r"[_-]", " ", line)
    split_at_capitals = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", words)
    matches = re.finditer(pattern, f"{words}\n{split_at_capitals}".lower())
    return sorted({match[0] for match in matches})


@pytest.mark.parametrize("package", ["step", "loop"])
def test_the_core_names_no_plug_in(package: str) -> None:
    files = sorted((RUNTIME / package).rglob("*.py"))
    mentions = [
        f"{file.name}:{number}: {names}"
        for file in files
        for number, line in enumerate(file.read_text(encoding="utf-8").splitlines(), start=1)
        if (names := plug_ins_named(line))
    ]
    assert files
    assert not mentions


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("isinstance(trainer, FlowTrainer)", ["flow"]),
        ("parts.local_experts", ["experts"]),
        ('if task == "causal-lm":', ["causal lm"]),
        ("# as in DiLoCo", ["diloco"]),
        ("a float16 overflow", []),
    ],
)
def test_plug_ins_are_recognised_in_identifiers_strings_and_comments(line: str, names: list[str]) -> None:
    assert plug_ins_named(line) == names


def test_no_folder_has_more_than_25_files() -> None:
    counts = Counter(str(file.parent.relative_to(RUNTIME)) for file in SOURCES)
    assert {folder: count for folder, count in counts.items() if count > MOST_FILES} == {}


def test_class_names_are_unique() -> None:
    files_by_class = defaultdict[str, list[str]](list)
    for file in SOURCES:
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ClassDef):
                files_by_class[node.name].append(str(file.relative_to(RUNTIME)))
    assert {name: files for name, files in files_by_class.items() if len(files) > 1} == {}
