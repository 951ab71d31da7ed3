"""A member's ``--memory`` covers its launcher as well as its worker."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]
REPORT_FORK = """
import sys
from shoal.cli.main import main
from shoal.processes.forkserver import ForkServer

def report(*arguments):
    sys.exit(f"torch is imported: {'torch' in sys.modules}")

ForkServer.start = report
main(sys.argv[1:])
"""


@pytest.mark.parametrize("words", [("join", "."), ("host", "job.toml"), ("finetune", "model", "data.jsonl", "--host")])
def test_the_fork_server_starts_before_torch_is_imported(words: tuple[str, ...], tmp_path: Path) -> None:
    """Otherwise the launcher and the worker each hold a copy of it."""
    argv = [sys.executable, "-c", REPORT_FORK, *words]
    result = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    lines = [line for line in result.stderr.splitlines() if "behind a router" not in line]
    assert lines == ["torch is imported: False"]


@pytest.mark.timeout(1000)
def test_the_members_of_the_guide_s_pool_stay_within_their_offers() -> None:
    from huggingface_hub import snapshot_download

    snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "*.txt", "model.safetensors"])
    subprocess.run([sys.executable, ROOT / "benchmarks" / "member_memory.py", "--steps=1"], check=True)
