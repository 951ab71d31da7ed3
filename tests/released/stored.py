"""What a release has left on disks, and what becomes of it when somebody goes on with it."""

from __future__ import annotations

import contextlib
import io
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn import functional as F

import shoal
from released import runs, tiny
from shoal.cli.main import main

STORED = runs.HERE / "stored"
CHOCO = 'mixing={name="choco", topology="ring", codec="top-k/0.2", bucket="400 B"}'
RUNS = {
    "tiny": ("train", "three", CHOCO),
    "tiny-virtual": ("simulate", "slow", 'plan={name="op-fence", replicas=2}'),
}
"""Name of a run → command, cluster and setting: processes whose mixing remembers neighbours; and two pipelines."""
FIRST, LAST = 4, 7
"""Steps of a run when it was stored, and when it has gone on."""
NEAR = 0.02
"""How far the losses of a resumed run may be from those with the release's code, if its tokens are the same."""
NOTICE = "another version of Shoal began this run"


def command(*arguments: object) -> str:
    """What ``shoal`` says."""
    said = io.StringIO()
    with contextlib.redirect_stdout(said), contextlib.redirect_stderr(said), contextlib.suppress(SystemExit):
        main([str(argument) for argument in arguments])
    return said.getvalue()


def train(name: str, folder: Path, steps: int, *more: str) -> str:
    """Train the run `name` up to `steps` in `folder`, the folder of all runs."""
    verb, cluster, setting = RUNS[name]
    where = (runs.HERE / "job.toml", f"--cluster={runs.HERE / 'clusters' / cluster}.toml", f"--runs={folder}")
    return command(verb, *where, "--set", setting, "--set=run.keep=1", f"--steps={steps}", *more)


def go_on(name: str, folder: Path) -> dict[str, Any]:
    """What comes of the stored run `name` in `folder`: what `shoal` says of it, and its figures after more steps."""
    run = folder / name / "1"
    shutil.copytree(STORED / name, run.parent)
    said = {"replay": command("replay", run), "export": command("export", run)}
    said["compare"] = command("compare", run, run)
    said["resume"] = train(name, folder, LAST, "--resume")
    return {"said": said, "losses": losses(run)}


def losses(run: Path) -> list[list[Any]]:
    """(kind, step, loss) of everything that `run` has reported."""
    rows = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    return [[row["kind"], row["step"], row["loss"]] for row in rows]


def near(rows: Sequence[Sequence[Any]]) -> list[list[Any]]:
    """Recorded `losses`, with their tolerance."""
    return [[*row[:-1], pytest.approx(row[-1], rel=NEAR)] for row in rows]


def assert_replayed(output: str) -> None:
    assert "losses and parameters equal to the bit" in output or "another version of Shoal made" in output, output


def loop(rank: int, folder: Path, first: int) -> list[float]:
    """The losses of three steps of a loop with the drop-in, from its checkpoint if `first` is not 0; leaves another."""
    torch.manual_seed(0)
    model, file = tiny.Net(dropout=0.0), folder / f"loop-{first}-{rank}.pt"
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-3)
    losses = []
    options = {"codec": "top-k/0.2"}
    with shoal.DecentralizedDataParallel(model, optimizer, mixing="choco", topology="ring", options=options) as ddp:
        if first:
            saved = torch.load(file, weights_only=True)
            ddp.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
            ddp.load_training_state(saved["training"])
        for step in range(first, first + 3):
            x, y = tiny.Words(0, 64).batch(range(8 * step + 4 * rank, 8 * step + 4 * rank + 4))
            optimizer.zero_grad()
            loss = F.cross_entropy(ddp(x).flatten(0, 1), y.flatten())
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
        parts = {"model": ddp.state_dict(), "optimizer": optimizer.state_dict(), "training": ddp.training_state()}
        torch.save(parts, folder / f"loop-{first + 3}-{rank}.pt")
    return losses


def store(folder: Path) -> None:
    """Make the runs and put them into ``stored/``, with names of folders that mean nothing anywhere."""
    for name in RUNS:
        train(name, folder, FIRST)
        shutil.rmtree(STORED / name, ignore_errors=True)
        shutil.copytree(folder / name, STORED / name, ignore=shutil.ignore_patterns("timeline.json", "logs"))
        for file in (STORED / name / "1").glob("*.*"):
            file.write_text(file.read_text().replace(str(runs.HERE), ".").replace(str(folder), "runs"))
