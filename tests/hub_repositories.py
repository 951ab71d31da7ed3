"""A local server with the Hugging Face Hub's repositories of datasets, and with models that can be pushed to it.

In the lab it runs as a program: ``python tests/hub_repositories.py ADDRESS PORT OWNER/NAME=FOLDER…``.
"""

from __future__ import annotations

import base64
import hashlib
import io
import json
import re
import socket
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import ThreadingHTTPServer
from pathlib import Path
from socketserver import TCPServer
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import pytest

import hubs

USER = "anna"
WRITE_TOKEN = "hf_write"
READ_TOKEN = "hf_read"
_API = re.compile(r"/api/(?:dataset|model)s/([^/]+/[^/]+)(?:/([^/]+)(?:/([^/]+)(?:/(.*))?)?)?")
_FILE = re.compile(r"/datasets/([^/]+/[^/]+)/(resolve)/([^/]+)/(.*)")


@dataclass
class Repository:
    """`commits` maps each hash to its files, the newest last."""

    is_private: bool = False
    is_gated: bool = False
    commits: dict[str, dict[str, bytes]] = field(default_factory=dict)
    _entries: dict[str, dict[str, dict[str, Any]]] = field(default_factory=dict)

    @property
    def head(self) -> str:
        return [*self.commits][-1]

    @property
    def files(self) -> dict[str, bytes]:
        return self.commits[self.head]

    def entries(self, commit: str) -> dict[str, dict[str, Any]]:
        if commit not in self._entries:
            self._entries[commit] = _entries(self.commits[commit])
        return self._entries[commit]

    def commit(self, files: dict[str, bytes]) -> str:
        self.commits[hashlib.sha1(repr((len(self.commits), files)).encode()).hexdigest()] = files
        return self.head


class Server(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self, host: str = "127.0.0.1", port: int = 0) -> None:
        super().__init__((host, port), Handler)
        self.address = f"http://{host}:{self.server_port}"
        self.repositories = dict[str, Repository]()
        self.large_files = dict[str, bytes]()
        self.requests = list[str]()
        self.ended = threading.Event()
        self.silent_on: str | None = None
        """Requests with this in their method and path get no answer."""
        self.forbidden: str | None = None
        """The same for requests that are refused."""
        self.range_limit: int | None = None
        """As in `hubs.Server`."""
        self.stalls = False
        self.fault: hubs.Fault | None = None
        self.ranges = list[tuple[str, int]]()
        """The file and the number of bytes of each range that was served."""
        self.failures = list[tuple[int, dict[str, str]]]()
        """The status and the headers of the answers to the next requests for ranges."""

    @property
    def range_bytes(self) -> int:
        return sum(nbytes for _, nbytes in self.ranges)

    def server_bind(self) -> None:
        """Without looking up the address's name, which nothing answers in the lab."""
        TCPServer.server_bind(self)
        self.server_port = self.server_address[1]

    def add(self, name: str, files: dict[str, bytes], **properties: bool) -> Repository:
        self.repositories[name] = Repository(**properties)
        self.repositories[name].commit(files)
        return self.repositories[name]


class Handler(hubs.Handler):
    server: Any

    def do_GET(self) -> None:
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        path = unquote(urlsplit(self.path).path)
        request = f"{self.command} {path}"
        self.server.requests.append(request)
        if self.server.silent_on and self.server.silent_on in request:
            self.server.ended.wait(30)
            with suppress(ConnectionError):  # the client may have given up
                self.refuse(404, "EntryNotFound")
        elif self.server.forbidden and self.server.forbidden in request:
            self.answer(403, b"", {"X-Error-Message": "Storage limit reached"})
        elif self.token not in ("", READ_TOKEN, WRITE_TOKEN):
            self.answer(401, b"", {"X-Error-Message": "Invalid credentials in Authorization header"})
        elif match := _API.fullmatch(path) or _FILE.fullmatch(path):
            self.about_repository(*match.groups())
        else:
            self.about_account(path)

    do_POST = do_PUT = do_GET  # noqa: N815

    def send_json(self, value: Any) -> None:
        self.answer(200, json.dumps(value).encode(), {"Content-Type": "application/json"})

    def refuse(self, status: int, code: str) -> None:
        self.answer(status, b"", {"X-Error-Code": code})

    def about_account(self, path: str) -> None:
        if path == "/api/whoami-v2":
            self.send_json({"name": USER, "orgs": [{"name": "club"}]})
        elif path == "/api/validate-yaml":
            self.send_json({})
        elif path.startswith("/large/"):
            self.server.large_files[path.removeprefix("/large/")] = self.body
            self.answer(200, b"")
        elif self.command != "POST":
            self.refuse(404, "EntryNotFound")
        elif self.token != WRITE_TOKEN:
            self.answer(403, b"", {"X-Error-Message": "This token may only read"})
        elif path == "/api/repos/create":
            asked = json.loads(self.body)
            name = f"{asked['organization']}/{asked['name']}"
            is_private = asked.get("private") or asked.get("visibility") == "private"
            self.server.add(name, {".gitattributes": b""}, is_private=is_private)
            self.send_json({"url": f"{self.server.address}/{name}"})
        else:
            objects = json.loads(self.body)["objects"]
            for each in objects:
                each["actions"] = {"upload": {"href": f"{self.server.address}/large/{each['oid']}"}}
            self.send_json({"transfer": "basic", "objects": objects})

    def about_repository(self, name: str, action: str | None, revision: str | None, file: str | None) -> None:
        repository = self.server.repositories.get(name)
        if repository is None or (repository.is_private and not self.token):
            self.refuse(404 if self.token else 401, "RepoNotFound")
        elif repository.is_gated and not self.token and action in ("resolve", "auth-check"):
            self.refuse(401, "GatedRepo")
        elif (action in ("preupload", "commit") or revision == "write") and self.token != WRITE_TOKEN:
            self.answer(403, b"", {"X-Error-Message": "This token may only read"})
        elif action == "auth-check":
            self.answer(200, b"")
        elif action == "preupload":
            self.send_json({"files": [_upload_mode(each["path"]) for each in json.loads(self.body)["files"]]})
        elif action == "commit":
            self.take_commit(name, repository)
        else:
            wanted = repository.head if revision in (None, "main") else revision
            commit = next((commit for commit in repository.commits if commit.startswith(wanted)), None)
            if commit is None:
                self.refuse(404, "RevisionNotFound")
            else:
                self.about_commit(name, repository, commit, action, file or "")

    def about_commit(self, name: str, repository: Repository, commit: str, action: str | None, file: str) -> None:
        files = repository.commits[commit]
        entries = repository.entries(commit)
        if action in (None, "revision"):
            about = {"id": name, "sha": commit, "private": repository.is_private, "gated": repository.is_gated}
            self.send_json(about | {"siblings": [{"rfilename": path} for path in files]})
        elif action == "paths-info":
            self.send_json([entries[path] for path in parse_qs(self.body.decode())["paths"] if path in entries])
        elif action == "tree" and (not file or (file in entries and file not in files)):
            prefix = f"{file}/".lstrip("/")
            below = [path for path in entries if path.startswith(prefix)]
            is_recursive = "recursive=true" in self.path.lower()
            self.send_json([entries[path] for path in below if is_recursive or "/" not in path.removeprefix(prefix)])
        elif action != "resolve" or file not in files:
            self.answer(404, b"", {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit})
        elif "Range" in self.headers and self.server.failures:
            status, headers = self.server.failures.pop(0)
            self.answer(status, b"", headers)
        elif asked := self.headers.get("Range"):
            first, last = asked.removeprefix("bytes=").split("-")
            content = files[file][int(first) : int(last) + 1 if last else None]
            self.server.ranges.append((file, len(content)))
            self.answer(206, content)
        else:
            self.answer(200, files[file], {"X-Repo-Commit": commit, "ETag": entries[file]["oid"]})

    def take_commit(self, name: str, repository: Repository) -> None:
        files = dict(repository.files)
        for line in map(json.loads, self.body.splitlines()):
            value = line["value"]
            if line["key"] == "file":
                files[value["path"]] = base64.b64decode(value["content"])
            elif line["key"] == "lfsFile":
                files[value["path"]] = self.server.large_files[value["oid"]]
            elif line["key"] == "deletedFile":
                del files[value["path"]]
        commit = repository.commit(files)
        self.send_json({"commitUrl": f"{self.server.address}/{name}/commit/{commit}", "commitOid": commit})


def _upload_mode(path: str) -> dict[str, Any]:
    return {"path": path, "uploadMode": "lfs" if path.endswith(".safetensors") else "regular", "shouldIgnore": False}


def _entries(files: dict[str, bytes]) -> dict[str, dict[str, Any]]:
    folders = sorted({folder.as_posix() for path in files for folder in Path(path).parents} - {"."})
    entries: dict[str, dict[str, Any]] = {path: {"type": "directory", "path": path, "oid": "0"} for path in folders}
    for path, content in files.items():
        entries[path] = {"type": "file", "path": path, "size": len(content), "oid": hashlib.sha1(content).hexdigest()}
    return entries


def parquet_files(texts: Sequence[Any], *, files: int, rows_per_group: int, column: str = "text") -> dict[str, bytes]:
    """The files of a dataset whose training split has the `texts`, each with its number as ``id``."""
    import pyarrow
    from pyarrow import parquet

    contents = {}
    for number in range(files):
        rows = range(len(texts) * number // files, len(texts) * (number + 1) // files)
        buffer = io.BytesIO()
        table = pyarrow.table({column: texts[rows.start : rows.stop], "id": [*rows]})
        parquet.write_table(table, buffer, row_group_size=rows_per_group, write_statistics=False)
        contents[f"data/train-{number:05}-of-{files:05}.parquet"] = buffer.getvalue()
    return contents


@contextmanager
def serving(home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """This process and new ones use the server, with their caches in `home` and without a token.

    In this process, no other host can be looked up.
    """
    import datasets
    import huggingface_hub

    server = Server()
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    address = server.address
    variables = {"HF_ENDPOINT": address, "HF_HOME": home, "HF_HUB_CACHE": home / "hub", "XDG_CACHE_HOME": home}
    variables |= {"HF_HUB_OFFLINE": 0, "HF_HUB_DISABLE_XET": 1, "HF_HUB_DISABLE_TELEMETRY": 1, "HF_TOKEN": ""}
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    settings = {"ENDPOINT": address, "HF_HUB_CACHE": str(home / "hub"), "HF_TOKEN_PATH": str(home / "token")}
    settings |= {"HF_HUB_OFFLINE": False, "HF_HUB_DISABLE_XET": True, "HF_HUB_DISABLE_TELEMETRY": True}
    settings["HUGGINGFACE_CO_URL_TEMPLATE"] = address + "/{repo_id}/resolve/{revision}/{filename}"
    for name, value in settings.items():
        monkeypatch.setattr(huggingface_hub.constants, name, value)
    monkeypatch.setattr(datasets.config, "HF_ENDPOINT", address)
    monkeypatch.setattr(datasets.config, "HUB_DATASETS_URL", address + "/datasets/{repo_id}/resolve/{revision}/{path}")
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", home / "datasets")
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", False)
    huggingface_hub.HfFileSystem.clear_instance_cache()
    other_hosts = list[str]()
    look_up = socket.getaddrinfo

    def only_loopback(host: str, *arguments: Any, **options: Any) -> Any:
        if host not in ("127.0.0.1", "localhost", None):
            other_hosts.append(host)
            raise socket.gaierror(f"{host} is not the test's Hub")
        return look_up(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", only_loopback)
    yield server
    server.ended.set()
    for thread in threading.enumerate():
        if thread.name == "detached":  # an abandoned request must end while the libraries still use this server
            thread.join(30)
    server.shutdown()
    server.server_close()
    assert not other_hosts


def main(host: str, port: str, *repositories: str) -> None:
    server = Server(host, int(port))
    for repository in repositories:
        name, _, folder = repository.partition("=")
        paths = [path for path in Path(folder).rglob("*") if path.is_file()]
        server.add(name, {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths})
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
