"""The page of a run that is watched, on this machine alone.

Only a browser of this machine reaches the server, and pages of other places get nothing from it: it answers only under
names of this machine, since others may lead here, too (DNS rebinding), and only to its own page and to persons.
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
"""As what a browser may know this server: through a tunnel it may have another port."""

REMEMBERED = 8
"""Versions of the page to which what is new can be told; who has seen an older one gets all."""
BEAT_S = 10.0
"""So often something is said to whoever listens: else nobody would notice that he has gone."""

HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


def allowed(headers: Mapping[str, str]) -> bool:
    """Whether a request is one of a person's, or of the page itself: under a name of this machine, and from no other
    origin."""
    host = headers.get("Host", "")
    if not HERE.fullmatch(host):
        return False
    return headers.get("Origin", f"http://{host}") == f"http://{host}" and headers.get("Sec-Fetch-Site", "none") in (
        "none",
        "same-origin",
    )


class Server:
    """Serves what it is told to `show`, while it is entered.

    Args:
        port: 0 takes any free one.

    Raises:
        UserError: the port is taken.
    """

    def __init__(self, shown: Shown, *, port: int = 0) -> None:
        self._versions, self._news, self._over = [shown], threading.Condition(), False
        try:
            self._http = _Http((HOST, port), self)
        except (OSError, OverflowError) as error:
            hint = "name another one, or leave it out: then any free one is taken"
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
        """Tell every page that is open what is new."""
        with self._news:
            self._versions = [*self._versions[-REMEMBERED + 1 :], shown]
            self._news.notify_all()

    @property
    def shown(self) -> Shown:
        return self._versions[-1]

    def version(self, name: str) -> Shown | None:
        """The version with this name, if it is remembered."""
        return next((shown for shown in self._versions if shown.version == name), None)

    def after(self, old: Shown | None, within: float) -> Shown | None:
        """What is newer than `old`, once there is something; None if there is nothing by then.

        Raises:
            BrokenPipeError: the server ends.
        """
        with self._news:
            self._news.wait_for(lambda: self._over or self.shown is not old, within)
            if self._over:
                raise BrokenPipeError
            return None if self.shown is old else self.shown


class _Http(ThreadingTCPServer):
    """`http.server` has one of its own, which asks the network for the name of this machine."""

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
        if not allowed(self.headers):  # type: ignore[arg-type] - it is a mapping in all that is asked of it
            self._refuse(HTTPStatus.FORBIDDEN)
        elif asked.path == "/":
            self._give("text/html; charset=utf-8", self._pages.shown.document().encode("utf-8", "replace"))
        elif asked.path == "/changes":
            self._follow(self.headers.get("Last-Event-ID") or parse_qs(asked.query).get("since", [""])[0])
        else:
            self._refuse(HTTPStatus.NOT_FOUND)

    def _follow(self, since: str) -> None:
        """Server-sent events, as long as somebody listens."""
        pages = self._pages
        self._begin("text/event-stream")
        known = pages.version(since)
        try:
            while True:
                new = pages.after(known, BEAT_S)
                if new is None:
                    self.wfile.write(b": still there\n\n")
                    continue
                said = to_json(new.since(known))
                self.wfile.write(f"id: {new.version}\ndata: {said}\n\n".encode("utf-8", "replace"))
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
        """Nobody wants to read who has asked for what."""
