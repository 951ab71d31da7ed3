"""What ``--quick`` replaces: the installations, the tests, the published model and the lengths of the runs."""

from __future__ import annotations

import sys
import sysconfig
import venv
from pathlib import Path

from task_jobs import save_model

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SKIPPED = ("make test", "python3 -m venv", "python -m pip install")
REPLACED = {
    "bookings.jsonl --host": "bookings.jsonl --steps 600 --host",
    "--time 5m": "--size 60k --steps 1000",
    "shoal evaluate": "shoal evaluate --max-tokens 8",
}
"""Miniatures need many steps, so that the friend arrives before the last."""


def install(clone: Path) -> None:
    """Give `clone` an environment with its own source and this Python's libraries, which `make` accepts as ready."""
    folder = clone / ".venv"
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    (packages / "borrowed.pth").write_text(f"{clone / 'src'}\n{sysconfig.get_path('purelib')}\n", encoding="utf-8")
    script = (Path(sys.executable).parent / "shoal").read_text(encoding="utf-8").partition("\n")[2]
    program = folder / "bin" / "shoal"
    program.write_text(f"#!{folder / 'bin' / 'python'}\n{script}", encoding="utf-8")
    program.chmod(0o755)
    (folder / ".ready").touch()


def save_miniature(clone: Path) -> None:
    """A folder of the model's name takes precedence over the Hub."""
    save_model(clone / MODEL, "llama", num_hidden_layers=1)


def shortened(line: str) -> str:
    if line.startswith(SKIPPED):
        return "true"
    for written, replacement in REPLACED.items():
        line = line.replace(written, replacement)
    return line
