"""A file of a dataset on the Hub, which is read in byte ranges at a fixed commit."""

from __future__ import annotations

import io
import os
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from http import HTTPStatus
from typing import Any

from pydantic import BaseModel, ConfigDict, Field, field_validator

from shoal.data.hub_datasets.names import DatasetName
from shoal.data.hub_datasets.source import DatasetSource, Unreachable
from shoal.errors import UserError
from shoal.utils import cancellation, hub

KEY = "data.files"
FIRST_RETRY_S = 0.5
"""The wait after a failed request. It doubles, up to `hub.RETRY_S`."""
REQUEST_BYTES = 1 << 23
"""The most that is requested ahead of what has been read."""
_CHUNK = 1 << 16


class RemoteFile(BaseModel, frozen=True):
    """A file on this machine's Hub. The values may come from another member, so none can lead to another address."""

    model_config = ConfigDict(extra="forbid", strict=True)
    repository: str = Field(pattern=r"^[A-Za-z0-9_][A-Za-z0-9_.-]{0,95}/[A-Za-z0-9_][A-Za-z0-9_.-]{0,95}$")
    commit: str = Field(pattern=r"^[0-9a-f]{40}$")
    path: str = Field(max_length=1024)
    size: int = Field(gt=0, le=1 << 40)

    @field_validator("path")
    @classmethod
    def _stays_in_repository(cls, path: str) -> str:
        if not path.isprintable() or "\\" in path or {"", ".", ".."} & {*path.split("/")}:
            raise ValueError("not a path inside a repository")
        return path

    @property
    def name(self) -> str:
        return f"{self.repository}/{self.path}"

    def open(self, *, needed_until: int = 0) -> io.RawIOBase:
        """A seekable file with the errors of `read`.

        Args:
            needed_until: the bytes before this offset are requested ahead, so that small reads share a request.
        """
        return _Reader(self, needed_until)

    def read(self, start: int, stop: int) -> bytes:
        """The bytes from `start` to `stop`. A request that fails is continued where it has ended.

        Raises:
            Unreachable: the Hub has made no progress for `hub.STALL_S`, has limited the requests for
                `hub.RATE_LIMIT_S`, or has never been reached.
            UserError: it refuses the file.
            CancelledError: see `shoal.utils.cancellation`.
        """
        stop = min(stop, self.size)
        content = bytearray()
        retries = _Retries()
        while start + len(content) < stop:
            _connection.wait_for_rate_limit()
            try:
                for chunk in self._request(start + len(content), stop):
                    _connection.was_reached = True
                    cancellation.check()
                    content += chunk
                    retries = _Retries()
            except hub.Unavailable as error:
                if not retries.wait(error):
                    raise self._failure(error) from None
        return bytes(content[: max(0, stop - start)])

    def _request(self, start: int, stop: int) -> Iterator[bytes]:
        return hub.read_range(self.repository, self.commit, self.path, start, stop, _CHUNK, repo_type="dataset")

    def _failure(self, error: hub.Unavailable) -> UserError:
        cause = error.__cause__ or error
        if isinstance(cause, UserError):  # the library is not installed
            return cause
        text = f"{self.repository}@{self.commit}"
        name = DatasetName(text=text, repository=self.repository, revision=self.commit, words=(), rows=None)
        if hub.is_caused_by(cause, hub.library().errors.EntryNotFoundError):
            return UserError(f"the dataset has no file {self.path}", key=KEY, value=text)
        refusal = DatasetSource(name, KEY).refusal(cause)
        if hub.refusal_status(cause) == HTTPStatus.TOO_MANY_REQUESTS:
            return Unreachable(refusal.problem, key=KEY, value=text, hint=refusal.hint)
        return refusal


class _Connection:
    """What all threads know about the Hub. A rate limit applies to the whole machine, so all wait for its end."""

    def __init__(self) -> None:
        self.was_reached = False
        self._limited_until = 0.0
        self._lock = threading.Lock()

    def note_rate_limit(self, wait_s: float) -> None:
        with self._lock:
            is_news = self._limited_until <= time.monotonic()
            self._limited_until = max(self._limited_until, time.monotonic() + wait_s)
        if is_news and wait_s >= hub.RETRY_S:
            hub.announce_rate_limit()

    def wait_for_rate_limit(self) -> None:
        cancellation.sleep(self._limited_until - time.monotonic())


_connection = _Connection()


class _Retries:
    """The failures of a read since it last made progress."""

    def __init__(self) -> None:
        self._since = time.monotonic()
        self._wait_s = FIRST_RETRY_S

    def wait(self, error: hub.Unavailable) -> bool:
        """Wait until the request may be repeated. False if it should not be."""
        if not hub.is_transient(error, was_reached=_connection.was_reached) or hub.library().constants.HF_HUB_OFFLINE:
            return False
        is_limited = hub.refusal_status(error) == HTTPStatus.TOO_MANY_REQUESTS
        patience_s = hub.STALL_S if _connection.was_reached else hub.ANSWER_S
        wait_s = self._wait_s
        if is_limited:
            patience_s = hub.RATE_LIMIT_S
            wait_s = max(wait_s, _requested_wait_s(error))
        if time.monotonic() + wait_s - self._since > patience_s:
            return False
        self._wait_s = min(hub.RETRY_S, 2 * self._wait_s)
        if is_limited:
            _connection.note_rate_limit(wait_s)
        else:
            cancellation.sleep(wait_s)
        return True


def _requested_wait_s(error: hub.Unavailable) -> float:
    """The time until a rate limit ends, if the Hub's answer has it."""
    headers = getattr(getattr(error.__cause__, "response", None), "headers", {})
    limit = hub.library().utils.parse_ratelimit_headers(headers)
    if limit is not None and limit.remaining == 0:
        return limit.reset_in_seconds
    with suppress(ValueError):
        return int(headers.get("Retry-After", ""))
    return 0.0


class _Reader(io.RawIOBase):
    def __init__(self, file: RemoteFile, needed_until: int) -> None:
        self._file = file
        self._needed_until = needed_until
        self._position = 0
        self._buffer = b""
        self._buffer_start = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        origin = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._file.size}[whence]
        self._position = max(0, origin + offset)
        return self._position

    def read(self, size: int = -1) -> bytes:
        start = self._position
        stop = self._file.size if size < 0 else start + size
        offset = start - self._buffer_start
        content = self._buffer[offset : offset + stop - start] if offset >= 0 else b""
        if (missing := start + len(content)) < stop:
            self._buffer = self._file.read(missing, max(stop, min(self._needed_until, missing + REQUEST_BYTES)))
            self._buffer_start = missing
            content += self._buffer[: stop - missing]
        self._position += len(content)
        return content

    def readinto(self, buffer: Any) -> int:
        content = self.read(len(buffer))
        buffer[: len(content)] = content
        return len(content)
