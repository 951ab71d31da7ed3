"""Writes the files that the tests of this folder compare with.

A release's runs, and what came of them, are recorded with that release, and never again with later code. Check it out
and put it in front::

    git worktree add ../released f0f3beeb
    PYTHONPATH=../released/src python tests/released/record.py homes f0f3beeb    # or project f0f3beeb, stored, script

Add a new release to `RELEASED_PROTOCOLS` in ``wire/pin.py``, and its runs to ``homes.py``. What a stopped run holds
depends on timing: if ``test_homes.py`` finds that it is not what the run stands for, record it again. Add it
with ``git add --force``, because some data is ignored on purpose.

Digests and plans guard refactorings. Where a change is meant to alter them, record the cases that it touches with
today's code, and give the reason in the commit message::

    python tests/released/record.py digests "gossip ring" "gossip complete"

The messages between members are pinned with today's code, as long as its protocol has not been released::

    python tests/released/record.py messages
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent))

import shoal  # noqa: E402
from released import projects, runs, stored  # noqa: E402
from released.cases import PLANNED, cases  # noqa: E402


def digests(only: Sequence[str]) -> None:
    """``digests.json``: what came of every case."""
    file = HERE / "digests.json"
    known = json.loads(file.read_text())["cases"] if only else {}
    with runs.steady() as process:
        if only and process.submit(runs.canary).result() != json.loads(file.read_text())["canary"]:
            raise SystemExit("this processor computes other bits than the recorded one, so record all cases")
        found = {n: known[n] if only and n not in only else process.submit(runs.run, c).result() for n, c in cases()}
        write(file, {"canary": process.submit(runs.canary).result(), "cases": found})


def plans(only: Sequence[str]) -> None:
    """``plans.json``: what each planner makes."""
    file = HERE / "plans.json"
    known = json.loads(file.read_text())["plans"] if only else {}
    found = {n: known[n] if only and n not in only else runs.plan(c) for n, c in PLANNED.items()}
    write(file, {"plans": found})


def project(words: Sequence[str]) -> None:
    """``project/stored/``: a release's runs, or those named after it; ``project/went_on.json``: what came of them."""
    release, *only = words
    file = projects.PROJECT / "went_on.json"
    known = json.loads(file.read_text()) if file.exists() else {"runs": {}}
    with runs.steady() as process:
        for name in only or [name for name, run in projects.RUNS.items() if run.release == release]:
            with TemporaryDirectory() as first, TemporaryDirectory() as second:
                process.submit(projects.store, name, Path(first)).result()
                known["runs"][name] = process.submit(projects.go_on, name, Path(second)).result()
            sys.stderr.write("".join([f"{name}:\n", *known["runs"][name].pop("said").values()]))
            write(file, known)


def stored_homes(words: Sequence[str]) -> None:
    """``members/``: a release's runs, or those named after it; its ``results.json``: what came of them."""
    from released import home_recording, homes

    os.environ["SHOAL_CPU_BFLOAT16"] = "0"  # as in the tests
    release, *only = words
    file = homes.HOMES / "results.json"
    known = json.loads(file.read_text()) if file.exists() else {"runs": {}}
    for name in only or [name for name, run in homes.RUNS.items() if run.release == release]:
        homes.ROOT.mkdir()
        try:
            with homes.homes(name, homes.ROOT) as members:
                home_recording.store(name, members)
        finally:
            shutil.rmtree(homes.ROOT)
        with TemporaryDirectory() as root, homes.homes(name, Path(root)) as members:
            members.restore()
            results = {"members": {member: members.opened(member) for member in members.run.members}}
            if name not in (
                "private",
                "deltas",
                "lent",
            ):  # they resume together, at a step that depends on timing
                results["losses"] = members.resumed_alone()
        known["runs"][name] = results
        write(file, known)


def stored_script(_: Sequence[str]) -> None:
    """``script/``: the homes of a shared script; its ``results.json``: the losses with which its host resumes."""
    from api.sharing_groups import started_group
    from released import homes, shared_script

    homes.ROOT.mkdir()
    try:
        with started_group(homes.ROOT) as group:
            shared_script.store(group)
    finally:
        shutil.rmtree(homes.ROOT)
    with TemporaryDirectory() as root, started_group(Path(root)) as group:
        shared_script.restore(Path(root))
        losses = shared_script.first_losses(shared_script.resumed_host(group))
    write(shared_script.HOMES / "results.json", {"losses": losses})


def stored_runs(_: Sequence[str]) -> None:
    """``stored/``: what is on a disk after runs and a loop, and ``went_on.json``: what came of it."""
    from wrapper.loops import Loops

    with TemporaryDirectory() as made, runs.steady() as process:
        process.submit(stored.store, Path(made)).result()
        loops = Loops()
        loops.run(2, stored.loop, stored.STORED, 0)
        went_on = {name: process.submit(stored.go_on, name, Path(made, "again")).result() for name in stored.RUNS}
        for file in stored.STORED.glob("*.pt"):
            shutil.copy(file, made)
        losses = loops.run(2, stored.loop, Path(made), 3)
        loops.close()
    for facts in went_on.values():
        del facts["said"]
    write(HERE / "went_on.json", {"runs": went_on, "loop": losses})


def messages(_: Sequence[str]) -> None:
    """``wire/pinned.json``: what members send each other."""
    from released.wire import pin

    write(pin.FILE, pin.current())


def write(file: Path, value: Mapping[str, object]) -> None:
    """JSON with a line for each entry of the second level, so that a change of one is a change of one line."""
    parts = []
    for key, entry in value.items():
        if isinstance(entry, dict):
            rows = ",\n".join(f"  {json.dumps(name)}: {json.dumps(each)}" for name, each in entry.items())
            parts.append(f" {json.dumps(key)}: {{\n{rows}\n }}")
        else:
            parts.append(f" {json.dumps(key)}: {json.dumps(entry)}")
    file.write_text("{\n" + ",\n".join(parts) + "\n}\n")


if __name__ == "__main__":
    sys.stderr.write(f"recording {shoal.__file__}\n")
    kinds = {
        "digests": digests,
        "plans": plans,
        "stored": stored_runs,
        "project": project,
        "homes": stored_homes,
        "script": stored_script,
        "messages": messages,
    }
    kinds[sys.argv[1]](sys.argv[2:])
