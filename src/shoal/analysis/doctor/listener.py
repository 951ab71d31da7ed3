"""``shoal doctor --listen``: the server of a path test, which serves one tester at a time."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import Any

from shoal.analysis.doctor.dial_back import call_back
from shoal.analysis.doctor.endpoint import Endpoint
from shoal.analysis.doctor.protocol import (
    CHUNK,
    LINE_LIMIT,
    PROTOCOL,
    PathError,
    number_field,
    receive_chunks,
    receive_line,
    send_chunks,
    send_line,
    text_field,
    tune,
)
from shoal.errors import UserError
from shoal.utils.installation import full_version

IDLE = 10.0
"""Seconds after which a silent tester is disconnected."""
DIAL = 3.0
SESSION = 120.0
"""Time limit of one test in seconds, so that a tester cannot block others indefinitely."""
MOST_SECONDS, MOST_BYTES = 10.0, float(1 << 28)

CallBack = Callable[[str, float, str, float], Awaitable[str]]


async def serve(
    at: Endpoint,
    *,
    lasting: float | None = None,
    on_ready: Callable[[Endpoint], None],
    on_event: Callable[[str], None],
    dial_back: CallBack = call_back,
) -> None:
    """Listen at `at` and answer testers.

    Args:
        lasting: seconds to listen; None listens until cancelled.
        on_ready: called with the bound address and port.
        on_event: called with a message for each connection and error.
        dial_back: connects back to a tester's address.

    Raises:
        UserError: it cannot listen there.
    """
    listener = _Listener(on_event, dial_back)
    try:
        server = await asyncio.start_server(listener.answer, at.host or None, at.port, limit=LINE_LIMIT + CHUNK)
    except OSError as error:
        hint = "name an address of this machine and a free port"
        why = os.strerror(error.errno) if error.errno else str(error)
        raise UserError(f"cannot listen at {at}: {why}", hint=hint) from None
    async with server:
        try:
            on_ready(Endpoint(at.host, server.sockets[0].getsockname()[1]))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(lasting):
                    await asyncio.Event().wait()
        finally:
            for task in listener.tasks:
                task.cancel()


class _Listener:
    """Serves the first tester that greets, and answers "busy" to others. A silent connection blocks no test."""

    def __init__(self, on_event: Callable[[str], None], dial_back: CallBack) -> None:
        self.tasks: set[asyncio.Task[Any]] = set()
        self._on_event, self._dial_back, self._busy = on_event, dial_back, asyncio.Lock()

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = str((writer.get_extra_info("peername") or ("somebody",))[0])
        task = asyncio.current_task()
        assert task is not None
        self.tasks.add(task)
        tune(writer)
        try:
            hello = await receive_line(reader, IDLE)
            if hello.get("protocol") != PROTOCOL:
                raise PathError("speaks another protocol")
            if self._busy.locked():
                await send_line(writer, IDLE, protocol=PROTOCOL, busy=True)
                raise PathError("must retry: one machine is tested at a time")
            await self._take(hello, reader, writer, peer)
        except PathError as failure:
            self._on_event(f"{peer} {failure}")
        except TimeoutError:
            self._on_event(f"{peer} was not done within {SESSION:g} s")
        except asyncio.CancelledError:
            pass  # the listener is shutting down
        finally:
            self.tasks.discard(task)
            writer.close()

    async def _take(
        self, hello: dict[str, Any], reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: str
    ) -> None:
        async with self._busy, asyncio.timeout(SESSION):
            self._on_event(f"{peer} connected")
            nonce = text_field(hello, "nonce")
            await send_line(writer, IDLE, protocol=PROTOCOL, version=full_version(), nonce=nonce, you=peer)
            while (asked := await receive_line(reader, IDLE)).get("do") != "bye":
                await self._handle(asked, reader, writer)
            await send_line(writer, IDLE, ok=True)
            self._on_event(f"{peer} is done")

    async def _handle(self, asked: dict[str, Any], reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        match asked.get("do"):
            case "ping":
                await send_line(writer, IDLE, now=datetime.now(UTC).timestamp())
            case "take":
                nbytes, seconds = await receive_chunks(reader, IDLE, SESSION)
                await send_line(writer, IDLE, nbytes=nbytes, seconds=seconds)
            case "give":
                seconds, most = number_field(asked, "seconds"), number_field(asked, "most")
                await send_chunks(writer, min(seconds, MOST_SECONDS), min(most, MOST_BYTES), IDLE)
            case "dial":
                host, port, within = (
                    text_field(asked, "host"),
                    number_field(asked, "port"),
                    number_field(asked, "within"),
                )
                told = await self._dial_back(host, port, text_field(asked, "nonce"), min(within, DIAL))
                await send_line(writer, IDLE, dialled=told)
            case _:
                raise PathError("sent an unknown request")
