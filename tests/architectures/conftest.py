from __future__ import annotations

import warnings
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal.cli.main import main
from shoal.errors import Notice


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The checks run in every test, whatever an earlier one has cached."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def shoal(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Callable[..., SimpleNamespace]:
    """Run the command line in this process, without progress lines. Its notices are part of ``err``."""
    monkeypatch.setattr("shoal.utils.waiting.QUIET_S", 3600.0)

    def run(*arguments: object) -> SimpleNamespace:
        capsys.readouterr()
        with warnings.catch_warnings(record=True) as notices:
            warnings.simplefilter("always", Notice)
            with pytest.raises(SystemExit) as ended:
                main([str(argument) for argument in arguments])
        text = capsys.readouterr()
        shown = "".join(f"{notice.message}\n" for notice in notices)
        return SimpleNamespace(status=ended.value.code or 0, out=text.out, err=text.err + shown)

    return run


@pytest.fixture
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every model is planned from its shapes, as a large one is."""
    monkeypatch.setattr("shoal.core.graph.fake_tensors.LARGE_BYTES", 0)
