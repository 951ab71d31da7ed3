"""The process that holds the connection to Spark or Ray, until the driver closes their channel.

Both libraries install signal handlers, write to the terminal and start processes that Ctrl-C would end before the ranks
have saved. They therefore run here, in a session of their own, with a log file as their output.
"""

from __future__ import annotations

import importlib
import os
import re
import socket
import sys
import threading
import traceback
from pathlib import Path

from shoal.errors import UserError
from shoal.processes.managers.protocol import Assignment, Channel, ManagerRequest, Session

_EXCEPTION = re.compile(r"\b\w+(?:Error|Exception|Failed): +\S.*")
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")


def submit(driver: Channel, scratch: Path) -> None:
    """Connect to the cluster that the driver requests, and run its assignment there."""
    request = ManagerRequest(**driver.receive())
    try:
        manager = importlib.import_module(f"{__package__}.{request.manager}")
        with manager.connect(request, scratch) as session:
            driver.send(host=session.host, description=session.description)
            if assignment := driver.receive():
                threading.Thread(target=_run, args=(session, Assignment(**assignment), driver), daemon=True).start()
                driver.receive()
    except UserError as error:
        driver.send(refusal=str(error))
    except Exception as error:
        _report(error, driver)


def root_cause(text: str) -> str:
    """One line from an error message that may quote the tracebacks of several processes and languages."""
    text = _COLOUR.sub("", text)
    exceptions = [line for line in _EXCEPTION.findall(text) if not line.startswith(("Py4J", "ChildFailedError"))]
    return " ".join((exceptions[-1] if exceptions else text).split())[:300]


def _run(session: Session, assignment: Assignment, driver: Channel) -> None:
    try:
        session.run(assignment)
    except Exception as error:
        _report(error, driver)
    else:
        driver.send(finished=True)


def _report(error: Exception, driver: Channel) -> None:
    traceback.print_exception(error)
    driver.send(failure=root_cause(f"{type(error).__name__}: {error}"))


if __name__ == "__main__":
    descriptor = int(sys.argv[1])
    os.set_inheritable(descriptor, False)
    submit(Channel(socket.socket(fileno=descriptor)), Path(sys.argv[2]))
