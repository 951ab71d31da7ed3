"""A pool of real processes that runs the training loops of the wrapper's tests.

Importing torch takes seconds, so the processes are reused. Each launch gets the environment that torchrun would set,
and its own prefix in a store hosted by the tests.
"""

from __future__ import annotations

import contextlib
import io
import os
import pickle
import runpy
import sys
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from torch import distributed

import forks
from shoal.worlds.rendezvous import keep_store

EXAMPLES = Path(__file__).parents[2] / "examples" / "drop-in"
PATIENCE = 60.0
"""Seconds in which every launch must have ended."""
IMPORT_PATIENCE = 300.0
"""Seconds for importing a loop's module before that, which for a framework takes a minute on a busy machine."""

WAITS: dict[str, Any] = {"peer_deadline": 10.0, "wait_deadline": 20.0, "start_deadline": 30.0}


class Loops:
    """Processes that each run a function ``loop(rank, *args)`` at a time."""

    def __init__(self) -> None:
        self._context = forks.context()
        self._members: list[tuple[Any, Connection]] = []

    def run(self, n: int, loop: Callable[..., Any], *args: Any) -> list[Any]:
        """The result or error of each of `n` processes; None for one that died silently."""
        while len(self._members) < n:
            self._members.append(self._member())
        members = self._members[:n]
        with keep_store() as where:
            for rank, (_, pipe) in enumerate(members):
                place = {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(n), "OMP_NUM_THREADS": "1"}
                place["SHOAL_SECRET"] = ""  # torchrun sets none
                pipe.send_bytes(pickle.dumps(({**where.environment(), **place}, loop, (rank, *args))))
            return [self._ending(member) for member in members]

    def close(self) -> None:
        for process, pipe in self._members:
            process.kill()
            process.join()
            pipe.close()
        self._members.clear()

    def _ending(self, member: tuple[Any, Connection]) -> Any:
        process, pipe = member
        try:
            if pipe.poll(IMPORT_PATIENCE) and pipe.recv_bytes() == b"imported" and pipe.poll(PATIENCE):
                return pickle.loads(pipe.recv_bytes())
        except EOFError, ConnectionError:
            process.join()
            pipe.close()
            self._members.remove(member)
            return None
        self.close()
        raise TimeoutError(f"a loop has not ended within {PATIENCE:g} s")

    def _member(self) -> tuple[Any, Connection]:
        ours, theirs = self._context.Pipe()
        process = self._context.Process(target=_serve, args=(theirs,), daemon=True)
        process.start()
        theirs.close()
        return process, ours


def example(rank: int, name: str, *arguments: str) -> str:
    """The output of the script `name` in ``examples/drop-in``. Frameworks' per-process state is reset."""
    sys.argv = [name, *arguments]
    try:
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            runpy.run_path(str(EXAMPLES / name), run_name="__main__")
        return printed.getvalue()
    finally:
        if distributed.is_initialized():
            distributed.destroy_process_group()
        if "accelerate" in sys.modules:
            sys.modules["accelerate.state"].AcceleratorState._reset_state(reset_partial_state=True)


def _serve(pipe: Connection) -> None:
    import torch

    torch.set_num_threads(1)
    while True:
        try:
            environment, loop, arguments = pickle.loads(pipe.recv_bytes())
        except EOFError, OSError:
            return
        pipe.send_bytes(b"imported")
        os.environ.update(environment)
        try:
            ending = loop(*arguments)
        except Exception as error:
            traceback.print_exc()
            ending = error
        pipe.send_bytes(pickle.dumps(ending))
