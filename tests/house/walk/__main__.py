"""Run every command of the README as written and in its order, from fresh clones of the last commit.

    python -m tests.house.walk            with two installations and the published model; needs the Hub and PyPI
    python -m tests.house.walk --quick    with this Python's libraries and a miniature model

It needs Linux and root. The host and the friend have separate homes. `make`, `python` and `pip` run on this machine's
network. Each `shoal` command runs in the lab, behind a home router, and `tests/iroh_relay.py` stands in for the public
relays. The lab has no Hub, so the friend gets the model from the host.

Every command must succeed, and the friend must end with the host's last step. A command that opens a run must open the
one that was hosted last. The folder with the homes and every command's screen is kept if something fails.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).parents[3]
sys.path.insert(0, str(ROOT / "tests"))

import iroh_relay  # noqa: E402
from shoal.simulation import lab as labs  # noqa: E402
from simulation.lab.hosts import make  # noqa: E402

from . import shortcuts  # noqa: E402
from .homes import Home, Running, WalkError  # noqa: E402
from .readme import Command, commands  # noqa: E402

RELAY_HOST = "h-0"
LAB_HOSTS = {"host": "h-1", "friend": "h-2"}
INVITATION = r"shoal join (shoal1\S+)\s"


class Walk:
    """Types the commands. One with ``--host`` goes on in the background until the friend's has ended."""

    def __init__(self, homes: dict[str, Home], lab: labs.Lab, relay_url: str) -> None:
        self._homes = homes
        self._lab = lab
        self._lab_variables = {
            "PYTHONPATH": str(Path(__file__).parent / "startup"),
            "STAND_IN_RELAY": relay_url,
            "HF_HUB_OFFLINE": "1",
        }
        self._hosting: Running | None = None
        self._trained_run: str | None = None

    def type(self, command: Command) -> None:
        if "--host" in command.line.split():
            self._hosting = self._start(command)
        elif "INVITATION" in command.line:
            self._join(command)
        else:
            self._check_run_folders(command)
            self._start(command).finish()

    def _start(self, command: Command) -> Running:
        home = self._homes[command.member]
        if not command.line.startswith("shoal "):
            return home.start(command.line)
        prefix = self._lab.command(LAB_HOSTS[command.member], [])
        return home.start(command.line, prefix=prefix, variables=self._lab_variables)

    def _join(self, command: Command) -> None:
        if self._hosting is None:
            raise WalkError(f"nobody has invited `{command.line}`")
        line = command.line.replace("INVITATION", self._hosting.wait_for(INVITATION))
        self._start(Command(command.member, line)).finish()
        for work in re.findall(r"^(?:work|speed-up) .*", self._hosting.finish(), re.MULTILINE):
            print(f"{'':17}{work}", flush=True)  # noqa: T201
        self._hosting = None
        host_summary = self._newest_summary("host")
        self._trained_run = host_summary.parent.parent.name
        files = (host_summary, self._newest_summary("friend"))
        ends = [(summary["status"], summary["step"]) for summary in (json.loads(file.read_bytes()) for file in files)]
        if ends[0][0] != "done" or ends[0] != ends[1]:
            raise WalkError(f"the host and the friend have ended with {ends}")

    def _newest_summary(self, member: str) -> Path:
        return max(self._homes[member].clone.glob("runs/*/*/summary.json"), key=lambda file: file.stat().st_mtime)

    def _check_run_folders(self, command: Command) -> None:
        for name in re.findall(r"\bruns/([^\s/]+)", command.line):
            if name != self._trained_run:
                raise WalkError(f"`{command.line}` does not open runs/{self._trained_run}, which was trained last")


def walk(folder: Path, *, quick: bool) -> None:
    homes = {member: Home(folder / member, ROOT) for member in LAB_HOSTS}
    if quick:
        shortcuts.save_miniature(homes["host"].clone)
        for home in homes.values():
            shortcuts.install(home.clone)
    settings = labs.Settings(routers=tuple((host, "home") for host in LAB_HOSTS.values()))
    began = time.monotonic()
    with labs.up(make(3, latency="10 ms"), settings) as lab, iroh_relay.running(lab, RELAY_HOST) as url:
        typist = Walk(homes, lab, url)
        try:
            for command in commands((homes["host"].clone / "README.md").read_text(encoding="utf-8")):
                line = shortcuts.shortened(command.line) if quick else command.line
                print(f"{time.monotonic() - began:5.0f} s  {command.member:6}  {line}", flush=True)  # noqa: T201
                typist.type(Command(command.member, line))
        finally:
            for home in homes.values():
                for running in home.started:
                    running.kill()
    print(f"{time.monotonic() - began:5.0f} s  all commands have passed")  # noqa: T201


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="install nothing, and train a miniature")
    parser.add_argument("--keep", action="store_true", help="keep the homes and the screens after a success too")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the commands are killed too
    folder = Path(tempfile.mkdtemp(prefix="shoal-readme-"))
    print(f"the homes are in {folder}", flush=True)  # noqa: T201
    try:
        walk(folder, quick=arguments.quick)
    except WalkError as error:
        sys.exit(str(error))
    if not arguments.keep:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
