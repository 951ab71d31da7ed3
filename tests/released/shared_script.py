"""A script with `shoal.share` that d72f893e has left: ``script/MEMBER/`` has the member's home folder.

A friend has trained with the host, and then both were interrupted. The name of the host's state folder is a digest of
its working folder, so `restore` renames it.
"""

from __future__ import annotations

import hashlib
import shutil
import signal
import tomllib
from pathlib import Path

from api.sharing_groups import DEADLINE_S, SLOW_ROW_S, Group, Script
from released import runs
from released.homes import FRIEND, HOST, ROOT, restore_files, write_keys

HOMES = runs.HERE / "script"
VARIABLES: dict[str, object] = {"STEPS": 400, "SAVES": 1}
INVITATION = "invitation.txt"
LEFT_OUT = ("out.txt", "errors.txt", "row_s", "timeline.json", "logs", "spans", "peers", "cache", "key")
COMPARED_STEPS = 10


def store(group: Group) -> None:
    """Play the run in `ROOT`, and copy the homes to `HOMES`."""
    group.variables = VARIABLES
    write_keys(ROOT, (HOST, FRIEND))
    host = group.start(HOST)
    invitation = host.invitation()
    (ROOT / FRIEND / INVITATION).write_text(invitation["SHOAL_INVITATION"])
    friend = group.start(FRIEND, **invitation)
    friend.trains_with_a_friend()
    friend.until((friend.home / "checkpoint.pt").exists)
    for script in (friend, host):
        script.process.send_signal(signal.SIGINT)
    for script in (friend, host):
        script.process.wait(DEADLINE_S)
        assert not script.left_behind()
    for member in (HOST, FRIEND):
        shutil.rmtree(HOMES / member, ignore_errors=True)
    shutil.copytree(ROOT, HOMES, ignore=shutil.ignore_patterns(*LEFT_OUT), dirs_exist_ok=True)


def restore(root: Path) -> Path:
    """Put the homes into `root`, and return the host's run folder."""
    restore_files(HOMES, root)
    write_keys(root, (HOST, FRIEND))
    (folder,) = (root / HOST).glob("state/shoal/scripts/*")
    terms = tomllib.loads((folder / "job.toml").read_text())["model"]["args"]["terms"]
    name = hashlib.sha256(f"{root / HOST} {terms}".encode()).hexdigest()[:16]
    for file in (root / HOST).rglob("*"):
        if file.is_file() and not file.parent.match("step-*"):
            file.write_bytes(file.read_bytes().replace(folder.name.encode(), name.encode()))
    (job,) = folder.rename(folder.with_name(name)).glob("runs/**/[0-9]/job.toml")
    return job.parent


def resumed_host(group: Group) -> Script:
    """The host's script, once it has trained `COMPARED_STEPS` steps alone."""
    group.variables = VARIABLES
    group.pace(0.002)
    host = group.start(HOST)
    host.until(lambda: len(host.reports()) >= COMPARED_STEPS)
    group.pace(SLOW_ROW_S)
    return host


def first_losses(script: Script) -> list[list[float]]:
    """The first `COMPARED_STEPS` steps, each with its loss."""
    return [[step, loss] for step, loss in script.reports().items()][:COMPARED_STEPS]
