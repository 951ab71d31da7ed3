"""Evaluate a trained generator: how many of the eight modes it covers, and how many of its points are near one.

python examples/gan/look.py runs/gan/1
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

import torch
from gan import NOISE, PLACES, SPREAD, Gan, places
from safetensors.torch import load_file

NEAR = 4 * SPREAD


def look(model: Gan, count: int = 4096) -> tuple[int, float]:
    """(modes that get at least a quarter of their share of points, fraction of points near a mode)."""
    with torch.no_grad():
        made = model.generator(torch.randn(count, NOISE, generator=torch.Generator().manual_seed(3)))
    distance, nearest = torch.cdist(made, places()).min(1)
    near = distance < NEAR
    counts = torch.bincount(nearest[near], minlength=PLACES)
    return int((counts > count / PLACES / 4).sum()), float(near.float().mean())


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([sys.executable, "-m", "shoal", "export", sys.argv[1], "--out", folder, "--force"], check=True)
        model = Gan()
        model.load_state_dict(load_file(next(Path(folder).glob("*.safetensors"))))
    reached, near = look(model)
    print(f"{reached} of {PLACES} places reached, {100 * near:.0f} % of the points within {NEAR:g} of one")


if __name__ == "__main__":
    main()
