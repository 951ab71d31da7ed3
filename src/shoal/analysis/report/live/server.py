"""The HTTP server of ``shoal watch``, for this machine only.

It listens on the loopback address. It answers only requests under a local host name, because other names can resolve to
this address too (DNS rebinding), and only those from its own page or typed by the user.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any, cast
from urllib.parse import parse_qs, urlsplit

from shoal.analysis.report.live.shown import Shown
from shoal.errors import UserError
from shoal.utils.text import to_json

HOST = "127.0.0.1"
HERE = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d{1,5})?", re.ASCII)
"""Accepted values of the Host header. The port may differ, as through a tunnel."""

REMEMBERED = 8
"""Versions of the page that can be updated by a difference; a client with an older one gets everything."""
BEAT_S = 10.0
"""Interval of keep-alive messages, without which a closed connection would go unnoticed."""

HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


def allowed(headers: Mapping[str, str]) -> bool:
    """Whether a request uses a local host name and does not come from another origin."""
    host = headers.get("Host", "")
    if not HERE.fullmatch(host):
        return False
    return headers.get("Origin", f"http://{host}") == f"http://{host}" and headers.get("Sec-Fetch-Site", "none") in (
        "none",
        "same-origin",
    )


class Server:
    """Serves the page last passed to `show`, while it is entered.

    Args:
        port: 0 takes any free port.

    Raises:
        UserError: the port is taken.
    """

    def __init__(self, shown: Shown, *, port: int = 0) -> None:
        self._versions, self._news, self._over = [shown], threading.Condition(), False
        try:
            self._http = _Http((HOST, port), self)
        except (OSError, OverflowError) as error:
            hint = "name another one, or leave it out to take any free port"
            raise UserError("cannot be used", key="--port", value=port, hint=hint) from error
        self._thread = threading.Thread(target=self._http.serve_forever, args=(0.1,), name="page", daemon=True)

    @property
    def address(self) -> str:
        return f"http://{HOST}:{self._http.server_address[1]}/"

    def __enter__(self) -> Server:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        with self._news:
            self._over = True
            self._news.notify_all()
        self._http.shutdown()
        self._http.server_close()
        self._thread.join()

    def show(self, shown: Shown) -> None:
        """Send the update to every open page."""
        with self._news:
            self._versions = [*self._versions[-REMEMBERED + 1 :], shown]
            self._news.notify_all()

    @property
    def shown(self) -> Shown:
        return self._versions[-1]

    def version(self, name: str) -> Shown | None:
        """The version with this name, if it is still kept."""
        return next((shown for shown in self._versions if shown.version == name), None)

    def after(self, old: Shown | None, within: float) -> Shown | None:
        """Wait up to `within` seconds for a version newer than `old`; None on timeout.

        Raises:
            BrokenPipeError: the server is shutting down.
        """
        with self._news:
            self._news.wait_for(lambda: self._over or self.shown is not old, within)
            if self._over:
                raise BrokenPipeError
            return None if self.shown is old else self.shown


class _Http(ThreadingTCPServer):
    """Used instead of `http.server.HTTPServer`, which looks up this machine's name on the network."""

    daemon_threads = True
    allow_reuse_address = True
    request_queue_size = 16

    def __init__(self, address: tuple[str, int], pages: Server) -> None:
        self.pages = pages
        super().__init__(address, _Answer)


class _Answer(BaseHTTPRequestHandler):
    server_version, sys_version = "shoal", ""
    timeout = 60.0

    @property
    def _pages(self) -> Server:
        return cast(_Http, self.server).pages

    def do_GET(self) -> None:
        asked = urlsplit(self.path)
        if not allowed(self.headers):  # type: ignore[arg-type] - it has the mapping methods that are used
            self._refuse(HTTPStatus.FORBIDDEN)
        elif asked.path == "/":
            self._give("text/html; charset=utf-8", self._pages.shown.document().encode("utf-8", "replace"))
        elif asked.path == "/changes":
            self._follow(self.headers.get("Last-Event-ID") or parse_qs(asked.query).get("since", [""])[0])
        else:
            self._refuse(HTTPStatus.NOT_FOUND)

    def _follow(self, since: str) -> None:
        """Stream server-sent events until the client disconnects."""
        pages = self._pages
        self._begin("text/event-stream")
        known = pages.version(since)
        try:
            while True:
                new = pages.after(known, BEAT_S)
                if new is None:
                    self.wfile.write(b": still there\n\n")
                    continue
                update = to_json(new.since(known))
                self.wfile.write(f"id: {new.version}\ndata: {update}\n\n".encode("utf-8", "replace"))
                known = new
        except OSError:
            self.close_connection = True

    def _refuse(self, status: HTTPStatus) -> None:
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def _give(self, kind: str, content: bytes) -> None:
        self._begin(kind, {"Content-Length": str(len(content))})
        self.wfile.write(content)

    def _begin(self, kind: str, more: Mapping[str, str] | None = None) -> None:
        self.send_response(HTTPStatus.OK)
        for name, value in {"Content-Type": kind, **HEADERS, **(more or {})}.items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Requests are not logged."""
