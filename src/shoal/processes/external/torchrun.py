"""Externally launched workers: torchrun, srun, or anything that sets RANK and WORLD_SIZE.

Rank n is the worker of the n-th device in name order. Rank 0 gathers all slots, prepares the run and broadcasts job,
cluster and plan through the round's sealed store. All ranks therefore run the same job even if their files differ, and
each machine has a complete run folder even if it is not shared.
"""

from __future__ import annotations

import json
import os
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from torch.distributed import DistError

from shoal import PROTOCOL
from shoal.errors import PeerLost, ShoalError, UserError
from shoal.preparation.devices import torch_device
from shoal.preparation.prepare import Prepared, read, texts, write
from shoal.preparation.slots import Slot
from shoal.processes.external.gather import gathered
from shoal.processes.external.ranks import RankInfo
from shoal.processes.messages import failure
from shoal.processes.processes import Ending
from shoal.processes.session import run_session
from shoal.runtime.worker import Report, RunFolder
from shoal.utils.signals import StopSignals
from shoal.utils.terminal import echo
from shoal.worlds.rendezvous import Coordinator
from shoal.worlds.rounds import wait_for_key
from shoal.worlds.sealed_store import KeyValues

PLAN_SECONDS = 1800.0
"""How long the other ranks wait for rank 0 to plan the run."""
ANSWER_SECONDS = 30.0
"""How long rank 0 waits for each rank's protocol version or last run number."""
ERROR_SECONDS = 3.0
"""How long a failed process waits for rank 0's error message."""
_FOLDER = "folder"
_RUN = "run"
_PROTOCOL = "protocol"

Make = Callable[[Sequence[Slot], Callable[[Path], int]], Prepared]
"""Prepares the run for the given slots. The second argument returns the highest run number in a folder on any of their
machines."""


class ErrorDeduplicator:
    """Chooses one process to print an error when several processes share a terminal and fail in the same way.

    Args:
        store: a key space for this launch only.
        terminal: equal for processes that write to one terminal.
        leads: this is rank 0, which always prints: its summary gives the reason for its failure.
    """

    def __init__(self, store: KeyValues, terminal: str, *, leads: bool) -> None:
        self._store = store
        self._terminal = terminal
        self._leads = leads

    def should_print(self, text: str, *, consequence: bool = False) -> bool:
        """Whether this process should print `text`, because no other process on its terminal does.

        Args:
            consequence: the error follows from another process's failure, which rank 0 reports if it has also failed.
        """
        try:
            if self._leads:
                self._store.set("failed", json.dumps([self._terminal, text]))
                return True
            terminal, error = self._leader_error()
            if terminal == self._terminal and (error == text or consequence):
                return False
            return self._store.add(f"said/{self._terminal}/{text}", 1) == 1
        except DistError:  # the store is gone, and rank 0 with it
            return True

    def _leader_error(self) -> tuple[str, str]:
        """Rank 0's terminal and error message, if it has failed."""
        terminal, error = json.loads(wait_for_key(self._store, "failed", ERROR_SECONDS) or '["nobody\'s", ""]')
        return terminal, error


@dataclass(frozen=True, slots=True, kw_only=True)
class RankedRun:
    """The run that all ranks have agreed on, as one of them holds it."""

    place: RankInfo
    prepared: Prepared
    coordinator: Coordinator
    errors: ErrorDeduplicator

    @property
    def peer(self) -> str:
        return self.prepared.plan.peers[self.place.rank]

    def work(self, tell: Callable[[Report], None] = lambda report: None) -> Ending:
        """Run this rank's worker until the run ends. A signal stops all workers after one more step.

        Prints a failure unless another rank prints the same; rank 0 reports its own in the summary.
        """
        with StopSignals() as signals:
            try:
                outcome = run_session(
                    self.prepared,
                    self.peer,
                    through=self.coordinator,
                    device=torch_device(
                        self.prepared.cluster, self.peer, number=self.prepared.numbers[self.place.rank]
                    ),
                    tell=tell,
                    should_stop=lambda: signals.asked,
                )
            except Exception as error:
                failed = failure(self.peer, error)
                if self.errors.should_print(failed.text, consequence=not failed.cause):
                    if not isinstance(error, ShoalError):
                        traceback.print_exc()
                    if not self.place.leads:
                        echo(f"shoal: {failed.peer}: {failed.text}", err=True)
                return Ending(outcomes={}, failures=(failed,), signal=signals.first)
        return Ending(outcomes={self.peer: outcome}, signal=signals.first)


@contextmanager
def assemble(here: RankInfo, make: Make, home: Path, runs: Path) -> Iterator[RankedRun]:
    """Agree on the run with the other ranks. While entered, one of them hosts the store if the launcher does not.

    Args:
        make: called on rank 0 only.
        home: the folder of the job file on this machine.
        runs: the folder of all runs.

    Raises:
        Exception: on rank 0, any error of `make`.
        SystemExit: on the other ranks in that case, after printing the error once per terminal.
        PeerLost: a rank did not arrive, or rank 0 does not answer.
    """
    slot = Slot.here(here.local)
    with gathered(here, slot.to_json(), shared=[runs]) as (coordinator, start):
        terminal = slot.machine if here.keeps is None else ""  # srun brings all output to one
        terminal = f"of rank {here.rank}" if here.by_hand else terminal
        errors = ErrorDeduplicator(start.store, terminal, leads=here.leads)
        if here.leads:
            slots = [Slot.from_json(start.values[rank]) for rank in range(here.size)]
            prepared = _prepare(start.store, partial(make, slots), errors, here.size, home)
        else:
            prepared = _receive(start.store, here, errors, home)
        yield RankedRun(place=here, prepared=prepared, coordinator=coordinator, errors=errors)


def _prepare(
    store: KeyValues,
    make: Callable[[Callable[[Path], int]], Prepared],
    errors: ErrorDeduplicator,
    size: int,
    home: Path,
) -> Prepared:
    """Prepare the run and broadcast it, or the failure, so that the other ranks do not keep waiting."""
    folder_sent = False

    def used(folder: Path) -> int:
        nonlocal folder_sent
        folder_sent = True
        store.set(_FOLDER, str(folder))
        answers = [f"{_FOLDER}/{rank}" for rank in range(1, size)]
        return max((int(wait_for_key(store, answer, ANSWER_SECONDS) or 0) for answer in answers), default=0)

    try:
        check_protocols(store, size)
        prepared = make(used)
    except Exception as error:
        if not folder_sent:
            store.set(_FOLDER, "")
        failed = failure("", error)
        store.set(_RUN, json.dumps({"failure": failed.text, "status": failed.exit_status}))
        errors.should_print(failed.text)
        raise
    if not folder_sent:
        store.set(_FOLDER, "")
    payload = {
        "folder": str(prepared.folder.root),
        "resume": prepared.resume,
        "numbers": prepared.numbers,
        "files": texts(prepared),
        "base": os.path.relpath(prepared.job.base, home),
    }
    store.set(_RUN, json.dumps(payload))
    return prepared


def check_protocols(store: KeyValues, size: int) -> None:
    """Refuse processes that could not read the job.

    Raises:
        UserError: names the first rank with another protocol.
    """
    for rank in range(1, size):
        protocol = wait_for_key(store, f"{_PROTOCOL}/{rank}", ANSWER_SECONDS)
        if protocol != str(PROTOCOL):
            uses = f"uses protocol version {protocol}" if protocol else "names no protocol version"
            raise UserError(f"rank {rank} {uses}; rank 0 uses {PROTOCOL}", hint="install one version of Shoal")


def _receive(store: KeyValues, here: RankInfo, errors: ErrorDeduplicator, home: Path) -> Prepared:
    """Receive the run from rank 0, writing the local run folder if it is not shared.

    The job's modules and files have the same paths relative to the job file as on rank 0's machine.
    """
    try:
        store.set(f"{_PROTOCOL}/{here.rank}", str(PROTOCOL))
        if folder := wait_for_key(store, _FOLDER, PLAN_SECONDS):
            store.set(f"{_FOLDER}/{here.rank}", str(RunFolder.last_number(Path(folder))))
        run = wait_for_key(store, _RUN, PLAN_SECONDS)
    except DistError as error:
        raise PeerLost("rank 0", 0, "ended before the run was prepared") from error
    if run is None:
        raise PeerLost("rank 0", 0, f"did not prepare the run within {PLAN_SECONDS:g} s")
    payload = json.loads(run)
    if "failure" in payload:
        if errors.should_print(payload["failure"]):
            echo(f"shoal: {payload['failure']}", err=True)
        sys.exit(payload["status"])
    folder = RunFolder(Path(payload["folder"])).make()
    shared = folder.job.is_file() and folder.job.read_text(encoding="utf-8") == payload["files"][0]
    if not shared:
        write(folder, payload["files"])
    prepared = read(folder)
    job = prepared.job.model_copy(update={"folder": os.path.abspath(home / payload["base"])})
    prepared = replace(prepared, job=job, resume=payload["resume"], numbers=tuple(payload["numbers"]))
    if not shared:
        write(folder, texts(prepared))
    return prepared
