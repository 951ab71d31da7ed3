"""Import paths of the first releases give today's modules; tests/released checks every promised name."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

import shoal
from shoal.utils.compat import MOVED

SOURCE = Path(shoal.__file__).parent


def test_an_old_path_gives_the_same_module() -> None:
    for old, new in MOVED.items():
        assert importlib.import_module(f"shoal.{old}") is importlib.import_module(f"shoal.{new}"), old
    assert importlib.import_module("shoal.state.block") is importlib.import_module("shoal.core.state.block")
    assert importlib.import_module("shoal.state").__spec__.name == "shoal.core.state"


def test_a_submodule_does_not_replace_the_function_of_the_same_name() -> None:
    module = importlib.import_module("shoal.probe.measure")
    assert importlib.import_module("shoal.probe").measure is module.measure


def test_a_module_that_never_existed_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"shoal\.state\.nothing"):
        importlib.import_module("shoal.state.nothing")


def test_an_old_path_loads_nothing_else() -> None:
    code = "import sys; from shoal import units; import shoal.registry; "
    code += "print(shoal.registry.__name__, 'torch' in sys.modules)"
    assert (
        subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60) == "shoal.utils.registry False\n"
    )


def test_the_source_uses_no_old_path() -> None:
    tops = "|".join(old for old in MOVED if "." not in old)
    old = re.compile(
        rf"^\s*(?:(?:from|import) shoal\.(?:{tops})\b|from shoal import [\w, ]*\b(?:{tops})\b)", re.MULTILINE
    )
    assert [file for file in SOURCE.rglob("*.py") if old.search(file.read_text(encoding="utf-8"))] == []
