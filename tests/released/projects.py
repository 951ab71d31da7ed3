"""A user's folder as releases left it: ``project/`` has jobs, data, a miniature published model and stored runs."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, chdir, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from safetensors.torch import load_file

from offline import offline
from released import runs
from released.stored import command, losses

PROJECT = runs.HERE / "project"
FIRST, MORE = 2, 2
"""Steps of a closed run when it was stored, and steps that any run is resumed for."""


@dataclass(frozen=True, slots=True)
class Run:
    """`words` follow ``shoal`` on the command line."""

    release: str
    words: tuple[str, ...]

    @property
    def adapted(self) -> bool:
        return self.words[1] == "adapter.toml"

    @property
    def open(self) -> bool:
        return self.words[0] == "host"


def text(release: str, file: str, *more: str) -> Run:
    return Run(release, ("simulate", "text.toml", f'--set=data.files=["{file}"]', *more))


STAGES = ("--cluster=far.toml", "--set=plan.name=even")
NF4 = "--set=model.adapt.frozen=nf4"
DESIGNED = '--set=mixing={name="gossip", topology={name="fmmd", links=6}}'
MUON = ("--set=optimizer.name=muon", "--set=model.args.width=64", "--set=model.args.layers=1")
"""At this width a hidden layer has as many outputs as the vocabulary has tokens, and d72f893e gave it to AdamW."""
RUNS = {
    "cp1252": text("bc442e9", "cp1252.txt", "--workers=1"),
    "bom": text("bc442e9", "bom.txt", "--workers=1"),
    "decoded": text("4182ea3", "bom.txt", "--workers=1"),
    "designed": text("4182ea3", "bom.txt", "--workers=5", DESIGNED, "--set=model.args.layers=1"),
    "stages": text("4182ea3", "bom.txt", *STAGES),
    "muon": text("d72f893e", "bom.txt", "--workers=1", *MUON),
    "lora": Run("4182ea3", ("train", "adapter.toml", "--workers=2")),
    "nf4": Run("4182ea3", ("simulate", "adapter.toml", "--workers=1", NF4)),
    "lora-stages": Run("4182ea3", ("simulate", "adapter.toml", *STAGES)),
    "friends": Run(
        "4182ea3", ("host", "adapter.toml", "--name=anna", "--set=batch.size=64", "--set=run.stop_grace=3 min")
    ),
}


def go_on(name: str, scratch: Path) -> dict[str, Any]:
    """What the commands make of the stored run `name`, in a copy of the project in `scratch`."""
    with _inside(scratch), offline() as alone:
        assert alone or not RUNS[name].open, "an open run needs a network of its own"
        (run,) = Path("stored", name).glob("*/1")
        said = {"replay": command("replay", run), "explain": command("explain", run)}
        exported = {}
        for how in ([], ["--merge"])[: 1 + RUNS[name].adapted]:
            out = Path("export" + "".join(how[:1]))
            said[out.name] = command("export", run, f"--out={out}", *how)
            exported |= {str(file): tensor_summary(file) for file in out.glob("*.safetensors")}
        before, step = len(losses(run)), json.loads((run / "summary.json").read_text())["step"]
        said["resume"] = command(*_words(name), "--resume", f"--steps={step + MORE}")
        return {"said": said, "exported": exported, "losses": losses(run)[before:]}


def _words(name: str) -> tuple[str, ...]:
    return (*RUNS[name].words, f"--runs=stored/{name}")


def tensor_summary(file: Path) -> dict[str, Any]:
    """A digest of the names, types and shapes in a file, and the sum of the values' magnitudes."""
    found = sorted(load_file(file).items())
    layout = repr([(name, str(t.dtype), list(t.shape)) for name, t in found])
    size = sum(float(t.double().abs().sum()) for _, t in found)
    return {"layout": hashlib.sha256(layout.encode()).hexdigest()[:16], "size": size}


@contextmanager
def _inside(scratch: Path) -> Iterator[None]:
    """Work in a copy of the project, as a user without caches."""
    shutil.copytree(PROJECT, scratch / "project")
    for network in scratch.glob("project/stored/*/*/1/network"):
        network.chmod(0o700)  # as it was written; git does not keep that
    key = scratch / "config/shoal/key"  # a worker's name follows from it, and its dropout from the name
    key.parent.mkdir(parents=True, mode=0o700)
    key.write_text("0" * 64)
    key.chmod(0o600)
    with mock.patch.dict(os.environ, _home(scratch)), chdir(scratch / "project"):
        yield


def _home(folder: Path) -> dict[str, str]:
    return {f"XDG_{name}_HOME": str(folder / name.lower()) for name in ("CONFIG", "CACHE", "STATE")}


def store(name: str, scratch: Path) -> None:
    """Make the run `name` and put it into the project, with paths that hold wherever the project is."""
    kept = PROJECT / "stored" / name
    shutil.rmtree(kept, ignore_errors=True)
    left_out = ["timeline.json", "logs"]
    with _inside(scratch):
        if RUNS[name].open:
            _host_and_join(name, scratch / "bob")
            left_out += ["spans", "peers"]
        else:
            said = command(*_words(name), f"--steps={FIRST}")
            assert "done " in said, said
        shutil.copytree(Path("stored", name), kept, ignore=shutil.ignore_patterns(*left_out))
    for file in [*kept.glob("*/1/*.*"), *kept.glob("*/1/network/held.json"), *kept.glob("*/1/events/*")]:
        written = file.read_text().replace(f'folder = "{scratch}/project"', 'folder = "../../../.."')
        file.write_text(written.replace(f"{scratch}/project/", "").replace(str(scratch), ".."))


def _host_and_join(name: str, friend: Path) -> None:
    """A friend joins, trains and leaves, and then the host stops."""
    with offline() as alone, ExitStack() as programs:
        assert alone, "an open run needs a network of its own"

        def start(*words: str, **how: Any) -> subprocess.Popen[str]:
            argv = [sys.executable, "-m", "shoal", *words, "--json"]
            program = programs.enter_context(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, **how))
            programs.callback(program.kill)
            return program

        def until(program: subprocess.Popen[str], kind: str) -> dict[str, Any]:
            return next(said for said in map(json.loads, program.stdout or ()) if said["kind"] == kind)

        friend.mkdir()
        host = start(*_words(name), "--steps=1000")
        invitation = until(host, "invitation")["invitation"]
        guest = start("join", invitation, "--name=bob", cwd=friend, env=os.environ | _home(friend))
        for _ in range(6):
            until(guest, "step")
        guest.send_signal(signal.SIGINT)
        guest.communicate()
        host.send_signal(signal.SIGINT)
        summary = until(host, "summary")
        assert summary["checkpoint"], summary
        host.communicate()
