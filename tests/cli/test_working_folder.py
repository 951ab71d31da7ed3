"""Files in the working folder are found as a job's modules, but do not replace Python's."""

import subprocess
import sys

import pytest

WITHOUT_FORKING = """
from shoal.processes.forkserver import ForkServer
ForkServer.start = lambda *_: None
"""


@pytest.mark.system
def test_a_file_named_like_a_standard_module_breaks_neither_launcher_nor_worker(tiny_job, tmp_path, monkeypatch):
    (tmp_path / "secrets.py").write_text("TOKEN = 1")
    (tmp_path / "startup").mkdir()
    (tmp_path / "startup" / "sitecustomize.py").write_text(WITHOUT_FORKING)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "startup"))
    command = [sys.executable, "-m", "shoal", "train", tiny_job, "--workers=1", "--steps=1"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=200, check=False)
    assert result.returncode == 0, result.stderr
    assert "1 of 1 step" in result.stdout
