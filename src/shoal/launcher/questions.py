"""Reads the answer to a question from the terminal, if somebody is there to give one."""

from __future__ import annotations

import os
import select
import sys
import threading
from contextlib import suppress
from queue import Empty, SimpleQueue

from shoal.utils import system

ANSWERS = {"y": True, "yes": True, "n": False, "no": False}


def is_interactive() -> bool:
    """A background job is not: reading its terminal would suspend it."""
    with suppress(OSError, ValueError):
        if all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr)):
            return system.IS_WINDOWS or os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return False


def typed_line(deadline_s: float) -> str:
    """Empty after `deadline_s`."""
    descriptor = sys.stdin.fileno()
    if not system.IS_WINDOWS:  # no thread may run when the fork server starts
        is_ready = select.select([descriptor], [], [], deadline_s)[0]
        return os.read(descriptor, 1024).decode(errors="replace") if is_ready else ""
    lines = SimpleQueue[bytes]()
    threading.Thread(target=lambda: lines.put(os.read(descriptor, 1024)), name="answer", daemon=True).start()
    with suppress(Empty):
        return lines.get(timeout=deadline_s).decode(errors="replace")
    return ""
