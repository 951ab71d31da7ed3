"""The test suite's own rules."""

from __future__ import annotations

from pathlib import Path

import pytest

import tiers
from offline import unavailable


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail.Exception), ("", pytest.skip.Exception)])
def test_missing_network_namespaces_fail_in_ci_and_skip_elsewhere(
    monkeypatch: pytest.MonkeyPatch, ci: str, outcome: type[BaseException]
) -> None:
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        unavailable("no namespaces")
    assert raised.type is outcome


def test_the_tiers_follow_folders_fixtures_and_markers(pytester: pytest.Pytester) -> None:
    pytester.makeini("[pytest]\nmarkers =\n system\n quick\n slow")
    pytester.makeconftest(
        "import pytest, tiers\n"
        "crowd = pytest.fixture(lambda: None, name='crowd')\n"
        "def pytest_collection_modifyitems(items): tiers.mark_system_tests(items)"
    )
    tests = """
        import pytest
        def test_plain(): ...
        def test_processes(crowd): ...
        @pytest.mark.quick
        def test_smoke(crowd): ...
        @pytest.mark.quick(cases=1)
        @pytest.mark.parametrize("n", [pytest.param(0, marks=pytest.mark.slow), 1, 2])
        def test_cases(crowd, n): ...
    """
    pair = "def test_contract(): ...\ndef test_detail(): ..."
    pytester.makepyfile(**{"mixing/test_one": pair, "unit/test_unit": tests, "worker/test_runs": pair})
    items, _ = pytester.inline_genitems("--import-mode=importlib")
    assert len(items) == 10
    quick = [item.name for item in items if not item.get_closest_marker("system")]
    assert quick == ["test_contract", "test_plain", "test_smoke", "test_cases[1]"]


@pytest.mark.parametrize(
    ("name", "text", "skipped"),
    [
        ("unit/test_a.py", "import pytest\npytestmark = pytest.mark.system\n", True),
        ("unit/test_a.py", "@pytest.mark.system\ndef test_a(): ...\ndef test_b(): ...", False),
        ("worker/test_a.py", "def test_a(): ...", True),
        ("worker/test_a.py", "@pytest.mark.quick\ndef test_a(): ...", False),
    ],
)
def test_only_files_without_quick_tests_are_not_imported(tmp_path: Path, name: str, text: str, skipped: bool) -> None:
    (tmp_path / name).parent.mkdir()
    (tmp_path / name).write_text(text)
    assert tiers.has_no_quick_test(tmp_path / name) == skipped
