"""Names and data that hold a terminal's control codes are printed as escapes."""

import ast
import io
import json
import sys
from pathlib import Path

import pytest
from rich.live import Live
from rich.table import Table

from shoal.utils import terminal
from shoal.utils.console import Console
from shoal.utils.text import aligned

SOURCE = Path(__file__).parents[2] / "src" / "shoal"
NAME = "a\x1b]0;x\x07\x9b\u202eb"
ESCAPED = "a\\x1b]0;x"
IN_TOML = json.dumps(NAME)
CLUSTER = f'name = {IN_TOML}\n[[device]]\nname = "cpu"\nspeed = "1 TFLOP/s"\nmemory = "1 GB"\n'
UNESCAPED = {"print", "typer.echo", "typer.secho", "sys.stdout.write", "sys.stderr.write", "sys.stderr.writelines"}
MAY_WRITE = {
    "utils/terminal.py": "it escapes",
    "utils/console.py": "it escapes",
    "api/display.py": "it passes on what a launcher has printed",
    "processes/managers/driver.py": "it passes on what a launcher has printed",
    "processes/forkserver.py": "to a log",
    "club/member.py": "to a log",
    "analysis/predict/pretraining.py": "to its parent",
    "rewards/process.py": "to its parent",
    "simulation/lab/switch.py": "to its parent",
    "simulation/lab/enter.py": "in place of the program that it starts",
    "wrapper/replica.py": "no text of a user",
    "analysis/report/progress.py": "JSON, which escapes",
    "hub/hub_requests.py": "no text of a user",
}
NEEDS_ODD_FILE_NAMES = pytest.mark.skipif(sys.platform == "win32", reason="Windows forbids such names")


def shown(ran, status=0):
    text = ran.out + ran.err
    assert ran.status == status and text.replace("\n", "").isprintable(), text
    return text


def writes_by_itself(node):
    if isinstance(node, ast.ImportFrom):
        return node.module in ("rich", "rich.console", "typer") and any(
            each.name in ("Console", "print", "get_console", "echo", "secho") for each in node.names
        )
    return isinstance(node, ast.Name | ast.Attribute) and ast.unparse(node) in {*UNESCAPED, "rich.console.Console"}


def test_no_other_module_writes_to_the_terminal():
    writers = set()
    for file in SOURCE.rglob("*.py"):
        text = file.read_text(encoding="utf-8")
        words = (" print(", "typer.echo", "secho", "from typer import", "sys.std", "rich.console", "from rich import")
        if any(word in text for word in words) and any(map(writes_by_itself, ast.walk(ast.parse(text)))):
            writers.add(file.relative_to(SOURCE).as_posix())
    assert writers == set(MAY_WRITE)


def test_an_answer_is_exact_in_a_pipe_and_escaped_on_a_terminal(capsys, monkeypatch):
    answer = "a\x1b]0;b\x07\r\x9b\u202e\n\tمی\u200cرود"
    terminal.echo_answer(answer)
    assert capsys.readouterr().out == answer
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    terminal.echo_answer(answer)
    assert capsys.readouterr().out == "a\\x1b]0;b\\x07\\r\\x9b\\u202e\n\tمی\u200cرود"


def test_a_live_display_keeps_its_own_codes_only():
    screen = io.StringIO()
    console = Console(file=screen, force_terminal=True, color_system="standard", legacy_windows=False, width=80)
    table = Table.grid()
    table.add_row(f"[link=x]{NAME}[/link]")
    with Live(table, console=console, auto_refresh=False):
        console.print(NAME, style="bold")
    text = screen.getvalue()
    assert f"\x1b[1m{ESCAPED}" in text and f"[link=x]{ESCAPED}" in text
    assert not any(code in text for code in ("\x1b]", "\x07", "\x9b", "\u202e"))


def test_a_table_stays_aligned():
    assert aligned([("\x07\n", "a"), ("bcdefg", "h")]) == ["\\x07\\n  a", "bcdefg  h"]


@NEEDS_ODD_FILE_NAMES
def test_errors_escape_the_names_of_files_keys_and_arguments(shoal, tiny_job):
    Path("records").mkdir()
    Path("records", f"{NAME}.jsonl").write_text('{"text": "a"}\n{"text": \n')
    Path("keys.toml").write_text(f"{IN_TOML} = 1\n[run]\n{IN_TOML} = 2\n")
    for arguments in (
        ("data", tiny_job, "--set", "data.source=records", "--set", "data.files=['records']"),
        ("plan", "keys.toml"),
        ("--debug", "plan", "keys.toml"),
        ("show", f"{NAME}.toml"),
        ("list", "mixing", NAME),
        ("list", f"--{NAME}"),
        (f"--{NAME}",),
    ):
        assert ESCAPED in shown(shoal(*arguments), 2)


@NEEDS_ODD_FILE_NAMES
@pytest.mark.system
def test_commands_escape_the_names_of_a_run_and_json_keeps_them(shoal, tiny_job, monkeypatch):
    monkeypatch.setattr("os.nice", lambda steps: 0)  # watching lowers the priority of its process
    Path("cluster.toml").write_text(CLUSTER)
    assert ESCAPED in shown(shoal("init", f"{NAME}-job"))
    assert ESCAPED in shown(shoal("simulate", tiny_job, "--cluster", "cluster.toml", "--runs", NAME, "--steps", 2))
    (run,) = Path(NAME).glob("*/[0-9]*")
    for command, *rest in (["watch", "--text"], ["report"], ["compare", run], ["export"]):
        assert ESCAPED in shown(shoal(command, run, *rest))
    for command in ("explain", "replay"):
        shown(shoal(command, run))
    assert json.loads(shown(shoal("show", "cluster.toml", "--json")))["name"] == NAME
    assert NAME in json.loads(shown(shoal("report", run, "--json")))["path"]
