"""The two ends of a path test, over loopback."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from shoal.analysis.doctor import listener, path
from shoal.analysis.doctor.endpoint import Endpoint
from shoal.analysis.doctor.finding import Finding
from shoal.analysis.doctor.listener import serve
from shoal.analysis.doctor.path import check_path
from shoal.analysis.probe.figures import Settings

ALL_OK = dict.fromkeys(("version", "path", "clocks", "reverse path", "bandwidth"), "ok")


@pytest.fixture(autouse=True)
def briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Short measurements, without the settings of whoever runs the tests."""
    for module in (listener, path):
        monkeypatch.setattr(module, "SETTINGS", Settings(nbytes=1e5, pings=3))
    for name in ("SHOAL_INTERFACE", "SHOAL_PORT_RANGE"):
        monkeypatch.delenv(name, raising=False)


async def findings(to: Endpoint) -> dict[str, Finding]:
    """The last finding of each check."""
    found = list[Finding]()
    async with asyncio.timeout(60):
        await check_path(to, found.append)
    assert all(finding.mend for finding in found if finding.state in ("warn", "fail")), found
    assert all(finding.line().isprintable() for finding in found)
    return {finding.check: finding for finding in found}


def states(found: dict[str, Finding]) -> dict[str, str]:
    return {check: finding.state for check, finding in found.items()}


@asynccontextmanager
async def listening(host: str = "127.0.0.1") -> AsyncIterator[tuple[Endpoint, asyncio.Queue[str]]]:
    """A listener's address and its messages."""
    ready = asyncio.Future[Endpoint]()
    events = asyncio.Queue[str]()
    server = asyncio.create_task(serve(Endpoint(host, 0), on_ready=ready.set_result, on_event=events.put_nowait))
    try:
        async with asyncio.timeout(60):
            yield await ready, events
    finally:
        server.cancel()
        with suppress(asyncio.CancelledError):
            await server


def findings_of_a_listener() -> dict[str, Finding]:
    async def main() -> dict[str, Finding]:
        async with listening() as (to, _):
            return await findings(to)

    return asyncio.run(main())
