"""The HTTP server, on aiohttp."""

from __future__ import annotations

import asyncio
import json
import secrets
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from shoal.core.constraints import Constraints
from shoal.core.prompts import Prompting
from shoal.inference.serving.listening import is_loopback
from shoal.inference.serving.parameters import Refusal
from shoal.inference.serving.requests import chat_request, text_request
from shoal.inference.serving.responses import Response
from shoal.inference.serving.scheduler import Place, Scheduler
from shoal.runtime.loop.chat_session import Reply
from shoal.utils import system

REQUEST_BYTES = 1 << 20
CLIENT_S = 60.0
"""The time that a client gets to send its request, and to take a part of the answer."""
REPLY_S = 3600.0
"""The longest wait for a token, which includes the time in the queue."""
SHUTDOWN_S = 0.5
READERS = 4
"""Requests that are tokenised and compiled at once, in threads, so that other clients do not wait for that."""


class Server:
    """Serves the model `name`.

    Args:
        key: that clients must send. Without one, only requests that are addressed to loopback are answered.
        on_failure: is told why the model could not answer.
        origins: of the web pages that may use it; "*" stands for all.
    """

    def __init__(
        self,
        name: str,
        prompting: Prompting,
        scheduler: Scheduler,
        key: str | None,
        on_failure: Callable[[str], None],
        origins: Collection[str] = (),
    ) -> None:
        self._origins = origins
        self._constraints = Constraints(lambda: prompting.tokenizer)
        self._readers = ThreadPoolExecutor(READERS, "requests")
        self._name = name
        self._prompting = prompting
        self._scheduler = scheduler
        self._key = key
        self._on_failure = on_failure
        self._started = int(time.time())

    async def run(self, listener: socket.socket, on_ready: Callable[[], None]) -> int:
        """Serve until a signal arrives, and return its number."""
        received = asyncio.Queue[int]()
        for number in system.signals("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK"):
            system.on_signal(asyncio.get_running_loop(), number, partial(received.put_nowait, number))
        runner = await self.start(listener)
        try:
            on_ready()
            return await received.get()
        finally:
            await runner.cleanup()
            self._readers.shutdown(wait=False, cancel_futures=True)

    async def start(self, listener: socket.socket) -> web.AppRunner:
        """A client that disconnects cancels its handler."""
        application = web.Application(middlewares=[self._guard], client_max_size=REQUEST_BYTES)
        application.on_response_prepare.append(self._add_origin)
        application.router.add_get("/v1/models", self._models)
        application.router.add_get("/v1/models/{name}", self._model)
        application.router.add_post("/v1/chat/completions", partial(self._complete, is_chat=True))
        application.router.add_post("/v1/completions", partial(self._complete, is_chat=False))
        runner = web.AppRunner(
            application,
            access_log=None,
            handler_cancellation=True,
            keepalive_timeout=CLIENT_S,
            shutdown_timeout=SHUTDOWN_S,
        )
        await runner.setup()
        await web.SockSite(runner, listener).start()
        return runner

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Check the client, and turn errors into the API's."""
        try:
            if request.method == "OPTIONS" and "Origin" in request.headers:
                return self._preflight(request)
            self._check_client(request)
            return await handler(request)
        except Refusal as refusal:
            return web.json_response(refusal.body(), status=refusal.status)
        except web.HTTPNotFound:
            problem = f"{request.path[:100]} is not served; use /v1/chat/completions, /v1/completions or /v1/models"
            return web.json_response(Refusal(404, problem).body(), status=404)
        except web.HTTPException as error:
            return web.json_response(Refusal(error.status, error.text or error.reason).body(), status=error.status)

    def _is_from_allowed_page(self, request: web.Request) -> bool:
        origin = request.headers.get("Origin")
        return origin is not None and ("*" in self._origins or origin in self._origins)

    def _preflight(self, request: web.Request) -> web.Response:
        """A browser asks, without the key, whether a page may send its request."""
        if not self._is_from_allowed_page(request):
            raise Refusal(403, "this web page may not use the server; name its origin with --allow-origin")
        headers = {
            "Access-Control-Allow-Methods": "GET, POST",
            "Access-Control-Allow-Headers": request.headers.get("Access-Control-Request-Headers", ""),
            "Access-Control-Allow-Private-Network": "true",
        }
        return web.Response(status=204, headers=headers)

    async def _add_origin(self, request: web.Request, response: web.StreamResponse) -> None:
        response.headers["Vary"] = "Origin"
        if self._is_from_allowed_page(request):
            response.headers["Access-Control-Allow-Origin"] = request.headers["Origin"]

    def _check_client(self, request: web.Request) -> None:
        """A web page can make a browser send to loopback, but only under another host name or content type."""
        if self._key is not None:
            given = request.headers.get("Authorization", "").encode(errors="replace")
            if not secrets.compare_digest(given, f"Bearer {self._key}".encode()):
                raise Refusal(401, "the API key is missing or wrong")
            return
        host = ""
        with suppress(ValueError):
            host = request.url.host or ""
        if not is_loopback(host):
            raise Refusal(403, "without a key, the server answers only as localhost; start it with SHOAL_API_KEY")
        if request.method == "POST" and request.content_type != "application/json":
            raise Refusal(415, "send the header Content-Type: application/json")

    def _description(self) -> dict[str, Any]:
        return {"id": self._name, "object": "model", "created": self._started, "owned_by": "shoal"}

    async def _models(self, _: web.Request) -> web.Response:
        return web.json_response({"object": "list", "data": [self._description()]})

    async def _model(self, request: web.Request) -> web.Response:
        if request.match_info["name"] != self._name:
            raise Refusal(404, f"the only model is {self._name}", "model")
        return web.json_response(self._description())

    async def _complete(self, request: web.Request, *, is_chat: bool) -> web.StreamResponse:
        self._scheduler.check_room()
        try:
            content = await asyncio.wait_for(request.read(), CLIENT_S)
        except TimeoutError:
            raise Refusal(408, f"the request did not arrive within {CLIENT_S:g} s") from None
        read = partial(chat_request, constraints=self._constraints) if is_chat else text_request
        checked = await asyncio.get_running_loop().run_in_executor(self._readers, read, content, self._prompting)
        response = Response(checked, self._name, is_chat=is_chat)
        with self._scheduler.places(checked.prompts) as places:
            if checked.streams:
                next_part = partial(self._next_part, response, places)
                return await _stream(request, response, next_part, with_usage=checked.streams_usage)
            while await self._next_part(response, places) is not None:
                pass
        return web.json_response(response.whole())

    async def _next_part(self, response: Response, places: Sequence[Place]) -> int | None:
        """The index of the next choice that grows; None once all have ended. Raises `Refusal` if the model fails."""
        while not all(choice.finish_reason for choice in response.choices):
            reply = await self._next_reply(places[0].replies)
            choice = response.choices[reply.index]
            if choice.add(reply):
                if choice.finish_reason:
                    places[reply.index].is_open = False
                return reply.index
        return None

    async def _next_reply(self, replies: asyncio.Queue[Reply]) -> Reply:
        try:
            async with asyncio.timeout(REPLY_S):
                reply = await replies.get()
        except TimeoutError:
            reply = Reply(error=f"the model has not answered for {REPLY_S:g} s")
        if reply.error:
            self._on_failure(reply.error)
            raise Refusal(503, reply.error)
        return reply


async def _stream(
    request: web.Request, response: Response, next_part: Callable[[], Awaitable[int | None]], *, with_usage: bool
) -> web.StreamResponse:
    """Server-sent events. They begin with the first part, so that an earlier failure has a status of its own."""
    index = await next_part()
    stream = web.StreamResponse(headers={"Content-Type": "text/event-stream", "Cache-Control": "no-cache"})

    async def send(event: Mapping[str, Any] | str) -> None:
        async with asyncio.timeout(CLIENT_S):
            await stream.write(f"data: {event if isinstance(event, str) else json.dumps(event)}\n\n".encode())

    with suppress(ConnectionError, TimeoutError):
        await stream.prepare(request)
        try:
            while index is not None:
                await send(response.chunk(index))
                index = await next_part()
        except Refusal as refusal:
            await send(refusal.body())
            return stream
        if with_usage:
            await send(response.usage_chunk())
        await send("[DONE]")
    return stream
