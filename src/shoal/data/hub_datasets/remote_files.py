"""A file of a dataset on the Hub, which is read in byte ranges at a fixed commit."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any

from pydantic import BaseModel, ConfigDict, Field, field_validator

from shoal.data.hub_datasets.names import DatasetName
from shoal.data.hub_datasets.source import DatasetSource, Outage
from shoal.errors import UserError
from shoal.hub import hub_requests, repositories
from shoal.utils import cancellation

KEY = "data.files"
REQUEST_BYTES = 1 << 23
"""The most that is requested ahead of what has been read."""
_CHUNK = 1 << 16
_RETRIES = 5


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

    def open(self, *, needed_until: int = 0) -> Any:
        """A seekable binary file with the errors of `read`.

        Args:
            needed_until: the file ends at this offset and is requested ahead, so that small reads share a request.
        """
        from fsspec.spec import AbstractBufferedFile

        source = SimpleNamespace(cat_file=lambda _, start, end: self.read(start, end))
        options: dict[str, Any] = {"block_size": REQUEST_BYTES} if needed_until else {"cache_type": "none"}
        return AbstractBufferedFile(source, self.name, size=min(needed_until or self.size, self.size), **options)

    def read(self, start: int, stop: int) -> bytes:
        """The bytes from `start` to `stop`. A request that breaks off is continued where it has ended.

        Raises:
            Outage: an outage or a rate limit has lasted too long, or the Hub has never been reached.
            UserError: it refuses the file, or offline mode is on.
            CancelledError: see `shoal.utils.cancellation`.
        """
        stop = min(stop, self.size)
        content = bytearray()
        while start + len(content) < stop:
            request = partial(self._beginning_of, start + len(content), stop)
            try:
                content += cancellation.detached(partial(hub_requests.retried, request))
            except repositories.Unavailable as error:
                raise self._failure(error) from None
        return bytes(content[: max(0, stop - start)])

    def _beginning_of(self, start: int, stop: int) -> bytearray:
        """As much of the range as one answer brings. Raises `hub.Unavailable` if that is nothing."""
        chunks = repositories.read_range(
            self.repository, self.commit, self.path, start, stop, _CHUNK, repo_type="dataset", retries=_RETRIES
        )
        content = bytearray(next(chunks))
        with suppress(repositories.Unavailable):
            for chunk in cancellation.checked(chunks):
                content += chunk
        return content

    def _failure(self, error: repositories.Unavailable) -> UserError:
        cause = error.__cause__ or error
        text = f"{self.repository}@{self.commit}"
        name = DatasetName(text=text, repository=self.repository, revision=self.commit, words=(), rows=None)
        if hub_requests.is_caused_by(cause, hub_requests.library().errors.EntryNotFoundError):
            return UserError(f"the dataset has no file {self.path}", key=KEY, value=text)
        refusal = DatasetSource(name, KEY).refusal(cause)
        if hub_requests.refusal_status(cause) == HTTPStatus.TOO_MANY_REQUESTS:
            return Outage(refusal.problem, key=KEY, value=text, hint=refusal.hint)
        return refusal
