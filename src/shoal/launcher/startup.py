"""What must happen before torch is imported: hiding devices, and starting the fork server."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

from shoal.devices.hardware import MEMORY_LIMIT, use_only
from shoal.launcher.spec import ResourceOptions
from shoal.processes.forkserver import ForkServer as ForkServer


def restrict_devices(options: ResourceOptions) -> None:
    """Limit this process and its workers, which inherit the limits of GPUs through the environment.

    Raises:
        UserError: there is no such kind of device.
    """
    memory_bytes = options.memory_bytes
    os.environ[MEMORY_LIMIT] = "" if memory_bytes is None else str(memory_bytes)
    if options.device is not None:
        use_only(options.device, key="--device")


@contextmanager
def fork_server(
    importing: AbstractContextManager[object] | None = None, preload: Sequence[str] = ()
) -> Iterator[ForkServer | None]:
    """As `ForkServer.start`. The server ends with this context, also if it has forked nothing."""
    with ForkServer.start(importing, preload) or nullcontext() as server:
        yield server
