"""The command line as a whole: help, errors, exit statuses and start-up."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import typer

import forks
from shoal.cli.commands import FLAGS
from shoal.cli.main import app
from shoal.errors import Diverged, PeerLost, ShoalError, UserError

Shoal = Callable[..., Any]
ROOT = Path(__file__).parents[2]


def _commands() -> list[list[str]]:
    """Every command, groups' own ones included."""

    def walk(command: Any, words: list[str]) -> list[list[str]]:
        inner = getattr(command, "commands", None)
        return [words] if inner is None else [found for name in inner for found in walk(inner[name], [*words, name])]

    return walk(typer.main.get_command(app), [])


COMMANDS = _commands()
ALIASES = {
    "predict": "plan --compare",
    "graph": "plan --layers",
    "profile": "plan --measure",
    "learn": "plan --learn",
    "operators": "probe --operators",
    "attained": "probe --from-run",
    "version": "--version",
}
"""Commands that stand behind a flag, and what is listed instead."""


def _listed(words: list[str]) -> str:
    return ALIASES.get(" ".join(words), " ".join(words))


def test_the_commands_are_a_decision() -> None:
    """A new command or flag changes this list on purpose, or not at all."""
    assert sorted(" ".join(words) for words in COMMANDS) == [
        "attained",
        "borrow",
        "cache",
        "chat",
        "compare",
        "data",
        "doctor",
        "end",
        "evaluate",
        "expel",
        "explain",
        "export",
        "finetune",
        "graph",
        "host",
        "init",
        "invite",
        "join",
        "lab cut",
        "lab down",
        "lab heal",
        "lab kill",
        "lab pause",
        "lab play",
        "lab resume",
        "lab run",
        "lab set",
        "lab status",
        "lab up",
        "learn",
        "leave",
        "lend",
        "list",
        "operators",
        "organisers",
        "peers",
        "plan",
        "predict",
        "pretrain",
        "probe",
        "profile",
        "relay",
        "replay",
        "report",
        "serve",
        "show",
        "simulate",
        "train",
        "version",
        "watch",
        "worth",
    ]


@pytest.mark.system
@pytest.mark.parametrize("words", COMMANDS, ids=" ".join)
def test_help_of_every_command_has_an_example_of_it(shoal: Shoal, words: list[str]) -> None:
    ran = shoal(*words, "--help")
    assert ran.status == 0
    command, *flag = _listed(words).split(" --")
    examples = [line for line in ran.out.partition("Example")[2].splitlines() if f"  shoal {command}" in line]
    assert any(all(f"--{each}" in line for each in flag) for line in examples)


@pytest.mark.system
def test_no_command_shows_where_to_start(shoal: Shoal) -> None:
    """One sentence, five commands, and each command once with all that is said of it; no old name."""
    ran = shoal()
    assert ran.status == 0 and ran.err == ""
    assert ran.out.splitlines()[2:7] == [
        "  shoal finetune MODEL DATA    fine-tune a published model",
        "  shoal pretrain DATA          train a new model on your text",
        "  shoal init my-job            write a job",
        "  shoal train my-job/job.toml  train it",
        "  shoal doctor                 diagnose this machine",
    ]
    listed = [line.split()[0] for line in ran.out.splitlines()[8:] if line[:2] == "  " and line[2] != " "]
    known = {words[0] for words in COMMANDS} - {name.split()[0] for name in ALIASES}
    assert sorted(listed) == sorted(known) and "..." not in ran.out
    assert ran.out.rstrip() in shoal("--help").out


def test_a_narrow_terminal_has_narrow_lines(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    assert max(map(len, shoal().out.splitlines())) <= 40
    assert max(map(len, shoal("init", "--help").out.splitlines())) <= 40


@pytest.mark.parametrize("word", ["train", "simulate", "plan"])
def test_who_names_no_job_is_told_how_to_get_one(shoal: Shoal, word: str) -> None:
    ran = shoal(word)
    assert ran.status == 2 and ran.err.count("\n") == 1
    assert f"`shoal init my-job` writes one; then: shoal {word} my-job/job.toml" in ran.err


@pytest.mark.system
def test_flags_that_stand_for_a_command_have_its_help(shoal: Shoal) -> None:
    for command, flags in FLAGS.items():
        for flag, old in flags.items():
            assert flag in shoal(command, "--help").out
            new, known = shoal(command, flag, "--help").out, shoal(old, "--help").out
            assert new.replace(f"shoal {command} {flag} [", f"shoal {old} [") == known


@pytest.mark.system
def test_a_prediction_exits_without_freeing_its_objects() -> None:
    """Exit handlers run in reverse order, so the early exit skips one that was registered before it."""
    code = "import atexit; atexit.register(print, 'full exit'); from shoal.__main__ import run; run()"
    out = subprocess.check_output([sys.executable, "-c", code, "worth", "--help"], text=True, timeout=60)
    assert "--card" in out
    assert "full exit" not in out


@pytest.mark.system
def test_a_name_or_a_file_is_shown(shoal: Shoal, tmp_path: Path) -> None:
    shoal("init", tmp_path)
    file = tmp_path / "cluster.toml"
    assert "devices" in json.loads(shoal("show", file, "--json").out)
    assert "spectral gap" in shoal("show", "ring", "--workers", "4").out
    assert shoal("show", "fusionllm").out in shoal("list", "recipes").out
    ran = shoal("show", "fusionllm", "--bytes", "1 MB")
    assert ran.status == 2 and "--bytes: a recipe has no such option" in ran.err


def test_unknown_flag_is_refused_with_the_nearest(shoal: Shoal) -> None:
    """A misspelt flag is never ignored."""
    ran = shoal("train", "job.toml", "--resum")
    assert ran.status == 2 and "--resum" in ran.err and "--resume" in ran.err


@pytest.mark.parametrize(
    ("error", "status", "text"),
    [
        (
            UserError("must be more than 0", file="job.toml", line=3, key="run.steps", value=0, hint="write 1"),
            2,
            "job.toml:3: run.steps",
        ),
        (PeerLost("b", 12, "connection closed"), 3, "peer 'b' at step 12: connection closed"),
        (Diverged("loss is\nnan"), 4, "loss is nan"),
        (ShoalError("something"), 1, "something"),
    ],
)
def test_an_expected_error_is_one_line_and_its_status(
    shoal: Shoal, monkeypatch: pytest.MonkeyPatch, error: ShoalError, status: int, text: str
) -> None:
    _make_listing_raise(monkeypatch, error)
    ran = shoal("list")
    assert ran.status == status and ran.out == ""
    assert ran.err.startswith("shoal: ") and text in ran.err and ran.err.count("\n") == 1


def test_a_full_disk_is_one_line_wherever_a_command_meets_it(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    _make_listing_raise(monkeypatch, OSError(errno.ENOSPC, "No space left on device", "runs/job/1/job.toml"))
    ran = shoal("list")
    assert ran.status == 2 and ran.err.count("\n") == 1
    assert "runs/job/1/job.toml" in ran.err and "No space left on device" in ran.err


def test_debug_shows_the_traceback(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    _make_listing_raise(monkeypatch, UserError("wrong"))
    ran = shoal("--debug", "list")
    assert ran.status == 2 and "Traceback" in ran.err


@pytest.mark.system
def test_anything_else_is_a_defect_with_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    from shoal.cli.main import main

    _make_listing_raise(monkeypatch, ZeroDivisionError("a defect"))
    with pytest.raises(ZeroDivisionError):
        main(["list"])


def test_interrupt_ends_with_130(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    _make_listing_raise(monkeypatch, KeyboardInterrupt())
    assert shoal("list").status == 130


def test_help_list_init_and_completion_do_not_import_torch(tmp_path: Path) -> None:
    """What a person waits for at the prompt stays instant."""
    program = f"""
import os, sys
from shoal.cli.main import main
os.environ["_SHOAL_COMPLETE"] = "complete_bash"
os.environ["COMP_WORDS"], os.environ["COMP_CWORD"] = "shoal list ", "2"
def run(*arguments):
    try: main(arguments)
    except SystemExit as ended: assert ended.code in (0, None), (arguments, ended.code)
run()
for name in ("_SHOAL_COMPLETE", "COMP_WORDS", "COMP_CWORD"): del os.environ[name]
for arguments in (["--help"], ["train", "--help"], ["list"], ["--version"], ["version"]): run(*arguments)
run("init", {str(tmp_path)!r})
heavy = [name for name in ("torch", "numpy", "rich.live") if name in sys.modules]
assert not heavy, heavy
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout.startswith("compress\nmemory\nmixing\noptim\n") and "wrote" in ran.stdout


@pytest.mark.parametrize(
    ("place", "said"),
    [
        ({"LOCAL_RANK": "0"}, True),  # of the second machine, which has a terminal of its own
        ({"LOCAL_RANK": "1"}, False),
        ({}, True),  # started by hand
    ],
)
def test_a_wrong_option_is_said_once_for_all_that_one_line_started(
    shoal: Shoal, monkeypatch: pytest.MonkeyPatch, place: dict[str, str], said: bool
) -> None:
    for name, text in {"RANK": "3", "WORLD_SIZE": "4", **place}.items():
        monkeypatch.setenv(name, text)
    ran = shoal("train", "job.toml", "--stpes", "20")
    assert (ran.status, "--stpes" in ran.err, bool(ran.out or ran.err)) == (2, said, said)
    assert shoal("version").out.startswith("shoal ")


@pytest.mark.system
def test_module_runs_like_the_command() -> None:
    ran = subprocess.run(
        [sys.executable, "-m", "shoal", "version"], capture_output=True, text=True, timeout=60, check=True
    )
    assert ran.stdout.startswith("shoal ")


def _make_listing_raise(monkeypatch: pytest.MonkeyPatch, error: BaseException) -> None:
    def fail(seam: str) -> None:
        raise error

    monkeypatch.setattr("shoal.utils.registry.entries", fail)


@pytest.mark.system
def test_an_interrupt_while_the_commands_are_built_prints_no_traceback() -> None:
    program = """
import typer.main
from shoal.cli.main import main
def interrupted(*arguments):
    raise KeyboardInterrupt
typer.main.get_command = interrupted
main(["version"])
"""
    ran = forks.run([sys.executable, "-c", program])
    assert (ran.returncode, ran.stderr) == (130, "")


@pytest.mark.system
def test_a_notice_is_one_line() -> None:
    program = """
import warnings
from shoal.cli import listing, main
from shoal.errors import Notice
listing.version = lambda: warnings.warn("take care", Notice)
main.main(["--version"])
"""
    assert forks.run([sys.executable, "-c", program]).stderr == "shoal: take care\n"


@pytest.mark.system
def test_a_terminal_without_a_character_goes_without_it() -> None:
    program = """
import shoal.utils.registry
from shoal.cli.main import main
shoal.utils.registry.entries = lambda seam: print("10 – 20 s") or []
main(["list", "topology"])
"""
    where = {**os.environ, "PYTHONIOENCODING": "ascii"}
    words = [sys.executable, "-c", program]
    ran = subprocess.run(words, capture_output=True, text=True, timeout=60, check=True, env=where)
    assert ran.stdout.startswith("10 ? 20 s\n")


def test_the_commands_that_train_share_their_resource_options() -> None:
    commands = typer.main.get_command(app).commands
    flags = {name: {flag for option in commands[name].params for flag in option.opts} for name in commands}
    for name in ("finetune", "pretrain", "train", "host", "join"):
        assert flags[name] >= {"--workers", "--memory", "--threads", "--device", "--serve", "--runs"}
    assert flags["host"] - flags["finetune"] == {"job", "--recipe"}
    assert flags["finetune"] - flags["pretrain"] == {"model", "--task", "--reward", "--system", "--private"}
