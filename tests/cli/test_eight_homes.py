"""Eight members behind routers on narrow links, in the lab, through the commands and with the default algorithm."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import forks
from cli.test_laptops_night import Screen
from miniature import TEXT
from pacing import Gate
from shoal.data.tokenizer import save_bytes
from shoal.simulation import lab as labs
from simulation.lab.conftest import own_labs
from simulation.lab.hosts import make

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

__all__ = ["own_labs"]

HOSTS = {"relay": "h-0", "host": "h-1"} | {f"friend{number}": f"h-{1 + number}" for number in range(1, 8)}
HOST, *FRIENDS = list(HOSTS)[1:]
STEPS = 120
SAMPLE_S = 0.05
RUN = "runs/club-open/1"
JOB = f"""
name = "club"
model = {{ pretrained = "model", adapt = {{ name = "lora", rank = 32 }} }}
data = {{ source = "files", files = ["text.txt"], sequence = 16, held_out = 0.2 }}
batch.size = 56
optimizer.lr = 0.004
run = {{ steps = {STEPS}, log_every = 2, eval_batches = 1, sample = 0, precision = "float32" }}
"""
PROGRAM = """
import os, sys, time, torch
from shoal.simulation.lab import namespaces
namespaces.enter({net!r}, user={user!r})
os.dup2(1, 2)
sys.stdout.reconfigure(line_buffering=True)

def brake(module, inputs, output):
    if isinstance(module, torch.nn.Embedding) and torch.is_grad_enabled():
        time.sleep({sample_s} * inputs[0].numel() / 16)

torch.nn.modules.module.register_module_forward_hook(brake)
from shoal.cli.main import main
main()
"""


class Club:
    """The machines of `HOSTS`, each with a home of its own."""

    def __init__(self, lab: labs.Lab, root: Path) -> None:
        self.screens: list[Screen] = []
        self.gate = Gate(root)
        self._lab = lab
        self._root = root
        for name in HOSTS:
            (root / name).mkdir()
        write_job(root / HOST)

    def type(self, name: str, *words: str) -> Screen:
        home = self._root / name
        own = {f"XDG_{kind}_HOME": str(home / kind.lower()) for kind in ("CONFIG", "CACHE", "STATE")}
        code = PROGRAM.format(net=self._lab.nets[HOSTS[name]], user=self._lab.user, sample_s=SAMPLE_S)
        machine = ("--name", name, "--threads", "1") if words[0] in ("host", "join") else ()
        argv = [sys.executable, "-c", code, *words, *machine]
        self.screens.append(Screen(forks.Program(argv, cwd=home, environment=os.environ | own)))
        return self.screens[-1]

    def adapter(self, name: str) -> dict[str, torch.Tensor]:
        assert f"after {STEPS} steps" in self.type(name, "export", RUN, "--out", "adapter").exits()
        return load_file(self._root / name / "adapter" / "adapter_model.safetensors")


def write_job(folder: Path) -> None:
    transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
    sizes = {"num_hidden_layers": 2, "hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=256, **sizes)).save_pretrained(folder / "model")
    save_bytes(folder / "model")
    (folder / "text.txt").write_text(TEXT * 100)
    (folder / "job.toml").write_text(JOB)


def cut_power(screen: Screen) -> None:
    launcher = screen.program.pid
    workers = Path(f"/proc/{launcher}/task/{launcher}/children").read_text().split()
    for process in (launcher, *map(int, workers)):
        os.kill(process, signal.SIGKILL)


@pytest.fixture
def club(own_labs: None, tmp_path: Path) -> Iterator[Club]:
    settings = labs.Settings(routers=tuple((HOSTS[name], "home") for name in (HOST, *FRIENDS)))
    with labs.up(make(len(HOSTS), latency="20 ms", bandwidth="500 kbps"), settings) as lab:
        club = Club(lab, tmp_path)
        yield club
        for screen in club.screens:
            screen.program.kill()
            print(screen.text)  # noqa: T201 - shown after a failure


def test_two_of_eight_members_are_killed_and_one_returns(club: Club) -> None:
    club.gate.hold(4)
    relay = club.type("relay", "relay").until(r"--relay (shoal\w+)")[1]
    host = club.type(HOST, "host", "job.toml", "--relay", relay)
    invitation = host.until(r"shoal join (shoal1\w+)")[1]
    friends = {name: club.type(name, "join", invitation) for name in FRIENDS}
    for friend in friends.values():
        friend.until(r"^step ")
    club.gate.open()
    host.until(r"^step .*8 members")

    lost, returning, *others = FRIENDS
    cut_power(friends.pop(lost))
    cut_power(friends[returning])
    host.until(r"^step .*6 members")
    friends[returning] = club.type(returning, "join", RUN)
    host.until(rf"{returning}-\w+ joined: 7 in the run")

    for screen in (host, *friends.values()):
        screen.exits()
    assert "outer momentum" in host.text
    adapter = club.adapter(HOST)
    assert all(factor.any() for factor in adapter.values())
    for name in (returning, *others):
        torch.testing.assert_close(club.adapter(name), adapter, rtol=0, atol=0)
