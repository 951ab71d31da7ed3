"""A member with another release of torch shares a pool. `make versions` names its Python in ``SHOAL_OTHER_PYTHON``;
without that the member only claims another release."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable
from typing import Any

import pytest

import tiny_llama
from cli.test_joining import Machine, machines, started, until
from shoal.devices.heap import MEMBER_BYTES

pytestmark = pytest.mark.system

__all__ = ["machines", "started"]

STEPS = 3
OFFER = ("--memory", f"{MEMBER_BYTES + 8e6:.0f} B")
"""Two members with this much can hold the model, and one cannot."""
CLAIM = """
from shoal.runtime.step import handshake
handshake.torch_release = lambda: "2.10"
from shoal.club import versions
versions.torch_release = handshake.torch_release
"""


def test_two_releases_train_one_pool_to_the_loss_of_one_process(
    machines: Callable[[str], Machine], started: list[Any]
) -> None:
    host, friend = machines("host"), machines("friend")
    tiny_llama.write_inputs(host.home, num_hidden_layers=2)
    started.append(hosting := host.start(*tiny_llama.finetune(STEPS, *tiny_llama.POOL, *OFFER)))
    words = ["join", until(hosting, "invitation")["invitation"], "--json", "--threads", "1", *OFFER]
    if python := os.environ.get("SHOAL_OTHER_PYTHON"):
        streams: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        joining = subprocess.Popen([python, "-m", "shoal", *words], cwd=friend.home, env=friend.environment, **streams)
    else:
        joining = friend.start(*words, prelude=CLAIM)
    started.append(joining)
    tiny_llama.until_two_stages(started[-1])
    losses = [until(program, "summary")["held_out_loss"] for program in started]
    assert losses == [tiny_llama.loss_alone(host, STEPS)] * 2
    assert json.loads((friend.home / tiny_llama.RUN / "network" / "luggage.json").read_text())["reference"]
