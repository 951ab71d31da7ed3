"""Workers that somebody else has started: torchrun, srun, or anything that sets RANK and WORLD_SIZE.

Each process is the worker of the device with its rank's number, in the order of names. The first one hears what all of
them find where they run, prepares the run, and hands job, cluster and plan to the others through the store: so all run
the same even where their files differ, and a run folder that machines do not share is complete on each of them.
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
from shoal.runtime.launch.deduplication import Voices
from shoal.runtime.launch.devices import torch_device
from shoal.runtime.launch.gather import gathered
from shoal.runtime.launch.messages import failure
from shoal.runtime.launch.prepare import Prepared, read, texts, write
from shoal.runtime.launch.processes import Ending
from shoal.runtime.launch.ranks import RankInfo
from shoal.runtime.launch.session import run_session
from shoal.runtime.launch.signals import StopSignals
from shoal.runtime.launch.slots import Slot
from shoal.runtime.worker import Report, RunFolder
from shoal.runtime.worlds.rendezvous import Coordinator
from shoal.runtime.worlds.rounds import heard
from shoal.transport.engines import Store

PLAN_SECONDS = 1800.0
"""How long the others wait for the first process to plan the run."""
ANSWER_SECONDS = 30.0
"""How long the first process waits for each of the others to name its protocol, or to look into its folder."""
_FOLDER, _RUN, _PROTOCOL = "folder", "run", "protocol"

Make = Callable[[Sequence[Slot], Callable[[Path], int]], Prepared]
"""Prepares the run of those who sit on the seats; the function tells the highest number that a run in a folder has on
any of their machines."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Team:
    """The run that all processes have agreed on, as one of them holds it."""

    place: RankInfo
    prepared: Prepared
    coordinator: Coordinator
    voices: Voices

    @property
    def peer(self) -> str:
        return self.prepared.plan.peers[self.place.rank]

    def work(self, tell: Callable[[Report], None] = lambda report: None) -> Ending:
        """Be this process's worker until the run ends. A signal asks all workers to stop after one step.

        Says why it failed, unless another process says the same; the first one's summary does.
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
                if self.voices.may_say(failed.text, consequence=not failed.cause):
                    if not isinstance(error, ShoalError):
                        traceback.print_exc()
                    if not self.place.leads:
                        print(f"shoal: {failed.peer}: {failed.text}", file=sys.stderr)  # noqa: T201
                return Ending(outcomes={}, failures=(failed,), signal=signals.first)
        return Ending(outcomes={self.peer: outcome}, signal=signals.first)


@contextmanager
def assemble(here: RankInfo, make: Make, home: Path) -> Iterator[Team]:
    """Agree with the other processes on the run. While it is entered, one of them keeps the store if nobody else does.

    Args:
        make: called by the first process only.
        home: the folder of the job file on this machine.

    Raises:
        Exception: what `make` raised, in the first process.
        SystemExit: likewise, in the others; those whose terminal does not have it yet say it before.
        PeerLost: some process has not come, or the first one does not answer.
    """
    slot = Slot.here(here.local)
    with gathered(here, slot.to_json()) as (coordinator, start):
        terminal = slot.machine if here.keeps is None else ""  # srun brings all output to one
        terminal = f"of rank {here.rank}" if here.by_hand else terminal
        voices = Voices(start.store, terminal, leads=here.leads)
        if here.leads:
            slots = [Slot.from_json(start.said[rank]) for rank in range(here.size)]
            prepared = _prepare(start.store, partial(make, slots), voices, here.size, home)
        else:
            prepared = _receive(start.store, here, voices, home)
        yield Team(place=here, prepared=prepared, coordinator=coordinator, voices=voices)


def _prepare(
    store: Store, make: Callable[[Callable[[Path], int]], Prepared], voices: Voices, size: int, home: Path
) -> Prepared:
    """Prepare the run and tell the others, who learn of a failure, too, instead of waiting."""
    asked = False

    def used(folder: Path) -> int:
        nonlocal asked
        asked = True
        store.set(_FOLDER, str(folder))
        answers = [f"{_FOLDER}/{rank}" for rank in range(1, size)]
        return max((int(heard(store, answer, ANSWER_SECONDS) or 0) for answer in answers), default=0)

    try:
        check_protocols(store, size)
        prepared = make(used)
    except Exception as error:
        if not asked:
            store.set(_FOLDER, "")
        failed = failure("", error)
        store.set(_RUN, json.dumps({"failure": failed.text, "status": failed.exit_status}))
        voices.may_say(failed.text)
        raise
    if not asked:
        store.set(_FOLDER, "")
    told = {
        "folder": str(prepared.folder.root),
        "resume": prepared.resume,
        "numbers": prepared.numbers,
        "files": texts(prepared),
        "base": os.path.relpath(prepared.job.base, home),
    }
    store.set(_RUN, json.dumps(told))
    return prepared


def check_protocols(store: Store, size: int) -> None:
    """Refuse processes that could not read the job. Those of protocol 1 do not name theirs.

    Raises:
        UserError: names the first rank with another protocol.
    """
    for rank in range(1, size):
        there = heard(store, f"{_PROTOCOL}/{rank}", ANSWER_SECONDS)
        if there != str(PROTOCOL):
            uses = f"uses protocol version {there}" if there else "names no protocol version, like Shoal 0.1.0"
            raise UserError(f"rank {rank} {uses}; rank 0 uses {PROTOCOL}", hint="install one version of Shoal")


def _receive(store: Store, here: RankInfo, voices: Voices, home: Path) -> Prepared:
    """The run that the first process prepared, from the folder on this machine, which is filled if it is not shared.

    The job's own modules and files are where they are on the first machine, seen from the job file.
    """
    try:
        store.set(f"{_PROTOCOL}/{here.rank}", str(PROTOCOL))
        if folder := heard(store, _FOLDER, PLAN_SECONDS):
            store.set(f"{_FOLDER}/{here.rank}", str(RunFolder.last_number(Path(folder))))
        run = heard(store, _RUN, PLAN_SECONDS)
    except DistError as error:
        raise PeerLost("rank 0", 0, "ended before the run was prepared") from error
    if run is None:
        raise PeerLost("rank 0", 0, f"did not prepare the run within {PLAN_SECONDS:g} s")
    told = json.loads(run)
    if "failure" in told:
        if voices.may_say(told["failure"]):
            print(f"shoal: {told['failure']}", file=sys.stderr)  # noqa: T201
        sys.exit(told["status"])
    folder = RunFolder(Path(told["folder"])).make()
    shared = folder.job.is_file() and folder.job.read_text(encoding="utf-8") == told["files"][0]
    if not shared:
        write(folder, told["files"])
    prepared = read(folder)
    job = prepared.job.model_copy(update={"folder": os.path.abspath(home / told["base"])})
    prepared = replace(prepared, job=job, resume=told["resume"], numbers=tuple(told["numbers"]))
    if not shared:
        write(folder, texts(prepared))
    return prepared
