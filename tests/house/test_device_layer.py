"""Only the device layer knows how accelerators differ."""

from __future__ import annotations

import re
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "src" / "shoal"
LAYER = {"devices/hardware.py", "devices/gpu.py", "devices/kernels.py"}
NCCL = {"transport/engines.py"}
"""NCCL is CUDA's own."""
BACKEND = re.compile(
    r"torch\.(backends\.)?(cuda|mps|xpu|accelerator)\.\w|\.is_(cuda|mps|xpu)\b|\.(cuda|xpu|pin_memory)\(\)"
    r"|get_device_module|record_stream|OutOfMemoryError|\.double\(\)\.cpu\(\)"
)


def test_no_other_module_calls_a_backend() -> None:
    texts = {file.relative_to(SOURCE).as_posix(): file.read_text(encoding="utf-8") for file in SOURCE.rglob("*.py")}
    assert {name for name, text in texts.items() if BACKEND.search(text)} - NCCL == LAYER
