"""Calls reward functions in `shoal.rewards.process`, each with a deadline."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from shoal.rewards import process as child
from shoal.utils import system

IMPORT_S = 300.0
"""A module may load a model of its own."""


class RewardFailed(Exception):
    """Its text continues a sentence that begins with the reward's name."""


def weighted_sums(rewards: Sequence[Sequence[float | None]], weights: Sequence[float] | None) -> list[float | None]:
    """For each answer, the sum of the `rewards` that apply to it, if any does."""
    sums = list[float | None]()
    for values in zip(*rewards, strict=True):
        weighted = zip(values, weights or [1.0] * len(values), strict=True)
        terms = [weight * value for value, weight in weighted if value is not None]
        sums.append(sum(terms) if terms else None)
    return sums


class RewardFunctions:
    """The built-in rewards, and those in `folder`. Its methods block, and raise `RewardFailed`."""

    def __init__(self, folder: Path, deadline_s: float) -> None:
        self._folder = folder
        self._deadline_s = deadline_s
        self._process: subprocess.Popen[bytes] | None = None
        self._loaded: set[str] = set()
        self.columns_read: set[str] = set()
        """Those that a function has named as a parameter, or has read in a trial."""

    def load(self, name: str) -> None:
        if name not in self._loaded:
            self._exchange({"name": name}, max(IMPORT_S, self._deadline_s))
            self._loaded.add(name)

    def rewards(self, name: str, call: child.Call) -> list[float | None]:
        self.load(name)
        return self._exchange({"name": name, **asdict(call)}, self._deadline_s)

    def close(self) -> None:
        process = self._process
        self._process = None
        self._loaded.clear()
        if process is not None:
            with suppress(OSError), process:
                system.kill_group(process.pid)

    def _started(self) -> subprocess.Popen[bytes]:
        if self._process is None:
            command = [sys.executable, "-P", "-u", "-m", child.__name__, str(self._folder)]
            try:
                self._process = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **system.own_group()
                )
            except OSError as error:
                raise RewardFailed(f"could not be started ({error.strerror})") from error
        return self._process

    def _exchange(self, request: dict[str, Any], deadline_s: float) -> list[float | None]:
        process = self._started()
        assert process.stdin is not None
        assert process.stdout is not None
        began = time.monotonic()
        timer = threading.Timer(deadline_s, system.kill_group, (process.pid,))
        timer.start()
        try:
            process.stdin.write(json.dumps({**request, "deadline_s": deadline_s}).encode() + b"\n")
            process.stdin.flush()
            reply = json.loads(process.stdout.readline())
        except OSError, ValueError:
            reply = None
        finally:
            timer.cancel()
        is_late = time.monotonic() - began >= deadline_s
        if is_late or reply is None:
            self.close()
        if reply is None and is_late:
            raise RewardFailed(f"did not return within {deadline_s:g} s (grpo.deadline)")
        if reply is None:
            raise RewardFailed("ended its process")
        if "problem" in reply:
            raise RewardFailed(reply["problem"])
        self.columns_read.update(reply.get("columns", ()))
        return reply["rewards"]
