"""Start a program on a host of a lab: ``python -m shoal.simulation.lab.enter FOLDER HOST -- PROGRAM ARGUMENT…``.

The process enters the host's namespaces and becomes the program, keeping its process ID and standard streams.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from shoal.simulation.lab import clocks, namespaces
from shoal.utils.imports import is_module, run_module


def main(arguments: list[str]) -> None:
    """Exit with the program's status: 3 if the lab is gone, 127 if there is no such program."""
    folder, host, _, *program = arguments
    lab = json.loads((Path(folder) / "lab.json").read_text(encoding="utf-8"))
    try:
        namespaces.enter(lab["nets"][host], user=lab["user"])
    except OSError as error:
        sys.exit(_fail(f"the lab {lab['name']!r} is gone: {error.strerror}", 3))
    namespaces.call_host(host, str(Path(folder) / "hosts"))
    os.environ |= {
        "SHOAL_LAB": lab["name"],
        "SHOAL_LAB_HOST": host,
        "GLOO_SOCKET_IFNAME": namespaces.DEVICE,  # for programs other than Shoal
    }
    if is_module(program):
        clocks.follow(Path(folder) / "clocks", list(lab["nets"]).index(host))
        return run_module(program)
    try:
        os.execvp(program[0], program)
    except OSError as error:
        sys.exit(_fail(f"{program[0]}: {error.strerror}", 127))


def _fail(text: str, status: int) -> int:
    print(f"shoal: {text}", file=sys.stderr)  # noqa: T201
    return status


if __name__ == "__main__":
    main(sys.argv[1:])
