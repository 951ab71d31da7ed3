"""Runs llama.cpp on local files. ``make test-system`` installs it into ``.llama`` where there is micromamba."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

INSTALLED = Path(__file__).parent.parent / ".llama" / "bin"
END = "[end of text]"
"""What ``llama-completion`` prints when the model has written an end token."""
STATISTICS = "sampling time"
"""What it logs after the text. Text and log share one queue, for which it does not wait when it exits."""
ATTEMPTS = 20


def program(name: str) -> str:
    """Skips the test without llama.cpp, or fails it in a CI that could have installed it."""
    found = shutil.which(name, path=os.pathsep.join([str(INSTALLED), os.environ.get("PATH", "")]))
    if found is None and os.environ.get("CI") == "true" and shutil.which("micromamba"):
        pytest.fail("llama.cpp is missing, although make test-system installs it")
    return found or pytest.skip("needs llama.cpp")


def _run(name: str, model: Path, text: str, *words: object) -> tuple[str, str]:
    """The program's output and its log."""
    argv = [program(name), "-m", str(model), "--no-escape", "-p", text, *map(str, words)]
    ran = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=200, check=False)
    log = ran.stderr.decode(errors="replace")
    assert ran.returncode == 0, log[-2000:]
    return ran.stdout.decode(errors="replace"), log


def tokenize(model: Path, text: str) -> list[int]:
    output, _ = _run("llama-tokenize", model, text, "--ids", "--log-disable")
    return json.loads(output)


def complete(model: Path, text: str, tokens: int, *, chat: bool = False) -> str:
    """The greedy continuation of `text` or, with `chat`, the answer to it under the file's own chat template."""
    mode = ("--jinja", "--conversation", "--single-turn") if chat else ("--no-conversation",)
    settings = ("--temp", 0, "--threads", 1, "--ctx-size", 256, "--cache-type-k", "f32", "--cache-type-v", "f32")
    quiet = ("--offline", "--no-warmup", "--no-display-prompt", "--simple-io", "--flash-attn", "off")
    for _ in range(ATTEMPTS):
        output, log = _run("llama-completion", model, text, "-n", tokens, *mode, *settings, *quiet)
        if STATISTICS in log:
            return output
    pytest.fail(f"llama-completion has not printed all of its output: {output!r}")
