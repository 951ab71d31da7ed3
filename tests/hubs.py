"""A local server that speaks the protocol of the Hugging Face Hub."""

from __future__ import annotations

import hashlib
import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

FIRST, SECOND = "a" * 40, "b" * 40


@dataclass
class Fault:
    """What the next `times` requests meet that have each of the words `on` in their method, path and range.

    Args:
        kind: a status; "cut", where the connection ends in the middle of the answer; or "silent", where it stays open.
    """

    kind: int | str
    on: str
    times: int = 10**6


class Server(ThreadingHTTPServer):
    """Every repository has the files of `commits`; its name says how the server treats it."""

    def __init__(self, commits: dict[str, Path]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.commits, self.main = commits, FIRST
        self.requests, self.downloaded, self.ended = 0, list[str](), threading.Event()
        self.range_bytes, self.tokens = 0, set[str | None]()
        self.refusals = dict[str, int]()
        """A file, or "about" for the API → how many more of its requests meet a rate limit."""
        self.range_limit: int | None = None
        """The bytes after which the answer to a range breaks off, or stalls if `stalls` is set."""
        self.stalls = False
        self.fault: Fault | None = None


class Handler(BaseHTTPRequestHandler):
    server: Any

    def do_GET(self) -> None:
        self.server.requests += 1
        about = self.path.startswith("/api/models/")
        _, name, _, revision, file = (*self.path.removeprefix("/api/models").split("/")[1:], "", "", "")[:5]
        commit = self.server.main if revision in ("", "main") else revision
        if self.server.refusals.get("about" if about else file):
            self.server.refusals["about" if about else file] -= 1
            self.answer(429, b"", {"Retry-After": "0"})
        elif name == "forbidden" and not about:
            self.answer(403, b"", {"X-Error-Message": "Enable gated repositories for your token"})
        elif name == "unknown" or (name == "gated" and not about):
            self.answer(401, b"", {"X-Error-Code": "RepoNotFound" if about else "GatedRepo"})
        elif commit not in self.server.commits:
            self.answer(404, b"", {"X-Error-Code": "RevisionNotFound"})
        elif about:
            files = [{"rfilename": path.name} for path in self.server.commits[commit].iterdir()]
            self.answer(200, json.dumps({"id": name, "sha": commit, "siblings": files}).encode())
        elif asked := self.headers.get("Range"):
            content = (self.server.commits[commit] / file).read_bytes()
            first, last = (int(end or len(content) - 1) for end in asked.removeprefix("bytes=").split("-"))
            self.server.range_bytes += last + 1 - first
            self.server.tokens.add(self.headers.get("Authorization"))
            self.answer(206, content[first : last + 1])
        else:
            content = (self.server.commits[commit] / file).read_bytes()
            self.server.downloaded += [file] * (self.command == "GET")
            self.answer(200, content, {"X-Repo-Commit": commit, "ETag": hashlib.sha256(content).hexdigest()})

    def do_HEAD(self) -> None:
        self.do_GET()

    def answer(self, status: int, content: bytes, headers: dict[str, str] | None = None) -> None:
        limit = self.server.range_limit if status == 206 else None
        stalls = self.server.stalls
        fault = self.server.fault
        request = f"{self.command} {self.path} {self.headers.get('Range')}"
        if fault and fault.times and all(word in request for word in fault.on.split()):
            fault.times -= 1
            if isinstance(fault.kind, int):
                status, content, headers = fault.kind, b"", None
            else:
                limit, stalls = min(len(content) // 2, 1000), fault.kind == "silent"
        self.send_response(status)
        for name, value in {"Content-Length": str(len(content)), **(headers or {})}.items():
            self.send_header(name, value)
        with suppress(ConnectionError):  # the client has given up, or has the rest from another source
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else content[:limit])
        if limit is not None and stalls:
            self.server.ended.wait(600)

    def log_message(self, format: str, *args: Any) -> None:
        pass


def hurry(monkeypatch: pytest.MonkeyPatch, *, timeout_s: float = 60.0, patience_s: float = 60.0) -> None:
    """Neither Shoal nor the libraries pause long between retries. Each timeout is `timeout_s`."""
    sleep = time.sleep
    monkeypatch.setattr(time, "sleep", lambda duration_s: sleep(duration_s / 10_000))
    for name in ("RETRY_S", "LONGEST_RETRY_S"):
        monkeypatch.setattr(f"shoal.hub.hub_requests.{name}", 0.005)
    for name in ("OUTAGE_S", "FIRST_CONTACT_S", "RATE_LIMIT_S"):
        monkeypatch.setattr(f"shoal.hub.hub_requests.{name}", patience_s)
    for name in ("hub.hub_requests.ANSWER_S", "hub.hub_requests.SILENCE_S", "data.hub_datasets.source.ANSWER_S"):
        monkeypatch.setattr(f"shoal.{name}", timeout_s)
    for name in ("ETAG", "DOWNLOAD"):
        monkeypatch.setattr(f"huggingface_hub.constants.HF_HUB_{name}_TIMEOUT", timeout_s)
    monkeypatch.setattr("shoal.hub.hub_requests._hooks._announced_at", -float("inf"))


@contextmanager
def serving(commits: dict[str, Path], cache: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """`huggingface_hub` of this process uses the server and `cache`."""
    library = pytest.importorskip("huggingface_hub", reason="needs shoal[hf]")
    made = Server(commits)
    threading.Thread(target=made.serve_forever, args=(0.01,), daemon=True).start()
    address = f"http://127.0.0.1:{made.server_port}"
    settings = {"ENDPOINT": address, "HF_HUB_CACHE": str(cache), "HF_HUB_OFFLINE": False}
    settings["HUGGINGFACE_CO_URL_TEMPLATE"] = address + "/{repo_id}/resolve/{revision}/{filename}"
    for name, value in (settings | {"HF_HUB_DISABLE_IMPLICIT_TOKEN": True, "HF_HUB_DISABLE_TELEMETRY": True}).items():
        monkeypatch.setattr(library.constants, name, value)
    monkeypatch.setattr(library, "model_info", library.HfApi(address).model_info)
    yield made
    made.ended.set()
    made.shutdown()
    made.server_close()
