"""The test suite's own rules."""

from __future__ import annotations

from pathlib import Path

import pytest

import cpu_time
import scheduling
import slowest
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


def _selected(pytester: pytest.Pytester, expression: str) -> list[str]:
    pytester.makeini("[pytest]\nmarkers =\n system\n quick\n quick_cases\n each_value_once\n slow")
    recorder = pytester.inline_run("--import-mode=importlib", "-m", expression, plugins=[tiers])
    return [report.head_line for report in recorder.listoutcomes()[0]]


def test_quick_markers_exempt_tests_and_cases_of_a_system_file(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        test_unit="def test_plain(): ...",
        test_runs="""
            import pytest
            pytestmark = pytest.mark.system
            def test_processes(): ...
            @pytest.mark.quick
            def test_smoke(): ...
            @pytest.mark.quick_cases("2")
            @pytest.mark.parametrize("n", [1, 2, 3])
            def test_cases(n): ...
        """,
    )
    assert _selected(pytester, tiers.QUICK) == ["test_smoke", "test_cases[2]", "test_plain"]


def test_an_unknown_quick_case_is_a_collection_error(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("""
        import pytest
        @pytest.mark.quick_cases("3")
        @pytest.mark.parametrize("n", [1, 2])
        def test_cases(n): ...
    """)
    result = pytester.runpytest_inprocess(plugins=[tiers])
    result.assert_outcomes(errors=1)
    result.stdout.fnmatch_lines(["*test_cases: quick_cases names '3'*"])


def test_each_value_once_keeps_every_value_of_a_product(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("""
        import pytest
        @pytest.mark.each_value_once
        @pytest.mark.parametrize("letter", "ab")
        @pytest.mark.parametrize("n", [1, 2, 3])
        def test_cases(n, letter): ...
    """)
    assert _selected(pytester, "not slow") == ["test_cases[1-a]", "test_cases[2-b]", "test_cases[3-a]"]


def test_the_makefile_selects_the_quick_tier_with_the_expression_that_skips_imports() -> None:
    makefile = Path(__file__).parents[2] / "Makefile"
    assert f"'{tiers.QUICK}'" in makefile.read_text()


@pytest.mark.parametrize(
    ("text", "skipped"),
    [
        ("pytestmark = pytest.mark.system", True),
        ("pytestmark = [\n    pytest.mark.timeout(600),\n    pytest.mark.system,\n]", True),
        ("pytestmark = pytest.mark.smoke\n@pytest.mark.system\ndef test_a(): ...\ndef test_b(): ...", False),
        ("pytestmark = pytest.mark.system\n@pytest.mark.quick\ndef test_a(): ...", False),
        ("def test_a(): ...", False),
    ],
)
def test_only_files_without_quick_tests_are_not_imported(tmp_path: Path, text: str, skipped: bool) -> None:
    file = tmp_path / "test_a.py"
    file.write_text(text)
    assert tiers.has_no_quick_test(file) == skipped


def test_the_files_of_each_folder_are_spread_over_the_run() -> None:
    files = [Path(name) for name in ("a/1", "a/1", "a/2", "a/3", "a/4", "b/1", "b/2")]
    position = scheduling.positions(files)
    assert [str(file) for file in sorted(position, key=position.get)] == ["a/1", "b/1", "a/2", "a/3", "b/2", "a/4"]


def test_short_files_end_the_run() -> None:
    position = scheduling.positions([Path(name) for name in ("planners/1", "worker/1", "worker/2")])
    assert [str(file) for file in sorted(position, key=position.get)] == ["worker/1", "worker/2", "planners/1"]


def test_slowest_adds_up_cases_and_lists_the_slowest_first(tmp_path: Path) -> None:
    report = tmp_path / "quick.xml"
    report.write_text("""<testsuites><testsuite>
        <testcase file="test_a.py" name="test_short"><property name="cpu_s" value="0.5"/></testcase>
        <testcase file="test_a.py" name="test_long@group"><property name="cpu_s" value="3"/></testcase>
        <testcase file="test_b.py" name="test_many[1]"><property name="cpu_s" value="2"/></testcase>
        <testcase file="test_b.py" name="test_many[2]"><property name="cpu_s" value="2"/></testcase>
    </testsuite></testsuites>""")
    assert [line.split() for line in slowest.table(report, count=2)] == [
        ["quick:", "7.5", "CPU", "seconds", "in", "4", "cases"],
        ["seconds", "cases", "file"],
        ["4.0", "2", "test_b.py"],
        ["3.5", "2", "test_a.py"],
        ["seconds", "cases", "test"],
        ["4.0", "2", "test_b.py::test_many"],
        ["3.0", "1", "test_a.py::test_long"],
    ]


@pytest.mark.system
def test_a_test_is_named_for_the_cpu_time_of_its_processes(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cpu_time, "slowness", lambda: 0.1)
    pytester.makepyfile("""
        import subprocess, sys, time
        def test_idle(): time.sleep(0.5)
        def test_busy(): subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.5: pass"])
    """)
    result = pytester.runpytest_inprocess(plugins=[cpu_time])
    result.stdout.fnmatch_lines(["* 1 over the budget*", "* s  *::test_busy"])
