"""``python -m wiretap ARGUMENTS`` is ``shoal ARGUMENTS`` with a copy of everything that it sends, before encryption.

Each stream of the launcher and its forked workers goes to a file in the folder ``$WIRETAP``. With ``$KILL_FROM_STEP``,
both are killed in the first secure round from that step on, after sharing their keys and before sending the update.
The modules in ``$PRELOAD`` are imported once for both.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterable, Iterator, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np


def forms(text: str, ids: Sequence[int]) -> dict[str, bytes]:
    """The ways in which `text` and its token `ids` could be written."""
    made = {encoding: text.encode(encoding) for encoding in ("utf-8", "utf-16-le", "utf-32-le")}
    made |= {f"ids joined by {gap!r}": gap.join(map(str, ids)).encode() for gap in (",", ", ", " ")}
    for kind in ("u1", "u2", "u4", "u8", "f4", "f8"):
        if kind[0] == "f" or max(ids) <= np.iinfo(kind).max:
            made |= {f"ids as {order}{kind}": np.array(ids, order + kind).tobytes() for order in "<>"}
    return made


def found_in(folders: Iterable[Path], wanted: dict[str, bytes]) -> Iterator[tuple[Path, str]]:
    """Each file below `folders` whose name or content has one of `wanted`, with that one's key."""
    for folder in folders:
        for path in folder.rglob("*"):
            content = os.fsencode(path.relative_to(folder))
            if path.is_file() and not path.is_symlink():  # a link to the published weights
                content += path.read_bytes()
            yield from ((path, name) for name, pattern in wanted.items() if pattern in content)


def main() -> None:
    import iroh

    from shoal.cli.main import main as shoal
    from shoal.transport.peering.connection import Connection

    for module in os.environ.get("PRELOAD", "").split():
        import_module(module)
    folder, launcher = Path(os.environ["WIRETAP"]), os.getpid()
    folder.mkdir(parents=True, exist_ok=True)
    write, send = iroh.SendStream.write_all, Connection.send

    async def tapped(stream: Any, content: Any) -> None:
        with (folder / f"{os.getpid()}-{id(stream)}").open("ab") as file:
            file.write(content)
        await write(stream, content)

    async def fatal(connection: Connection, frame: Any, priority: int) -> None:
        if frame.tag.part[-1:] == ("vector",) and frame.tag.step >= int(os.environ["KILL_FROM_STEP"]):
            for process in (launcher, os.getpid()):
                os.kill(process, signal.SIGKILL)
        await send(connection, frame, priority)

    iroh.SendStream.write_all = tapped
    if "KILL_FROM_STEP" in os.environ:
        Connection.send = fatal
    shoal(sys.argv[1:])


if __name__ == "__main__":
    main()
