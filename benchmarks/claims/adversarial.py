"""DPOSG: a small GAN on four workers far apart, decentralised and centralised.

    python benchmarks/claims/adversarial.py    # about a minute on two cores

`examples/gan`: a generator imitates points around eight places on a circle. Adam with all-reduce, optimistic Adam
with the mean over all, and with random partners, for the example's 3,000 steps at its learning rate. Shown are the
places that the generator reaches, the share of its points that are near one, and seconds per step ÷ those of
all-reduce, with 100 Mbit/s and 20 ms between workers (simulated).
"""

from __future__ import annotations

import sys
import tempfile
from importlib import import_module
from pathlib import Path

from rows import EXAMPLES, Row, at_once, run
from safetensors.torch import load_file

from shoal import job as jobs
from shoal.runtime.export.export import export, newest

GAN = EXAMPLES / "gan"
MIXINGS = {
    "all-reduce": 'name="all-reduce"',
    "dposg, mean over all": 'name="dposg", topology="complete"',
    "dposg, random partners": 'name="dposg", topology="random-matching", rounds=2',
}


def trained(mixing: str) -> tuple[int, float, float]:
    """(places reached, share of points near one, seconds per step)."""
    sys.path.append(str(GAN))
    gan, look = import_module("gan"), import_module("look")
    optimizer = 'name="adam", betas=[0.5, 0.9]'
    row = Row(mixing=mixing, optimizer=optimizer, rate=1e-3, steps=3000, workers=4, job=GAN / "job.toml")
    with tempfile.TemporaryDirectory() as folder:
        step_s = run(row, folder=Path(folder)).step_s
        checkpoint = newest(Path(folder) / "checkpoints", None)
        model = gan.Gan()
        model.load_state_dict(load_file(export(jobs.load(row.job), checkpoint, Path(folder) / "model").path))
    return *look.look(model), step_s


def main() -> None:
    found = dict(zip(MIXINGS, at_once(trained, MIXINGS.values()), strict=True))
    base = found["all-reduce"][2]
    print(f"{'':26}{'places':>8}{'near one':>10}{'s/step ÷':>10}")
    for name, (places, near, step_s) in found.items():
        print(f"{name:26}{places:8}{near:10.0%}{step_s / base:10.2f}")


if __name__ == "__main__":
    main()
