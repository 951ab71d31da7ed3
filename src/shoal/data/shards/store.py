"""The tokens of shards: one file for each in the cache, which is made from its origin or received from a member."""

from __future__ import annotations

import errno
import os
import shutil
import sys
import threading  # noqa: TID251 - tokenising ahead changes no result
import time  # noqa: TID251 - the deadlines of waits for other threads
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data import tokens
from shoal.data.shards import readers
from shoal.data.shards.index import Index
from shoal.data.shards.parts import LARGE_BYTES, Part, Shard
from shoal.data.shards.room import Room
from shoal.data.shards.tokenising import tokens_of
from shoal.data.tokenizer import Tokenizer
from shoal.errors import UserError
from shoal.hub import pieces
from shoal.utils import cache, cancellation, cgroups, progress
from shoal.utils.files import duplicate, writing
from shoal.utils.system import locked

SUFFIX = ".shards"
LOCK_S = 120.0
"""The time to wait for another process that makes the same shard. It may have been suspended."""
MOST_THREADS = 32
_POLL_S = 0.02
_BACKGROUND_NICENESS = 10


class MissingShardError(UserError):
    """A shard that is not on this machine, and cannot be made here."""


class Store:
    """The shards of an index on this machine, by their numbers.

    Args:
        kept: a run's own folder of shards, which is searched after the cache.

    Attributes:
        spare_bytes: how much may be added to a folder of the cache before `room` deletes shards.
    """

    def __init__(self, index: Index, tokenizer: Tokenizer, kept: Path | None = None) -> None:
        self.index = index
        # A corpus from another machine has its own folder, so that it can neither read nor replace this user's shards.
        name = index.digest if index.is_public else index.tokenizer
        self.folder = cache.use(cache.cache_folder() / f"{name}{SUFFIX}")
        self._tokenizer = tokenizer
        self.kept = kept
        self._mutex = threading.Lock()
        self._queue = deque[int]()
        self._threads = 0
        self._failures = dict[int, Exception]()
        self.spare_bytes: Callable[[Path], float] = lambda folder: shutil.disk_usage(folder).free - pieces.RESERVE_BYTES
        self.room = Room(self._measure, self._delete, index.essential, self._protect)
        self._release: Callable[[], object] | None = None

    def path(self, number: int) -> Path:
        """The shard's file, or its place in the cache if there is none."""
        name = self._name(number)
        cached = self.folder / name
        if self.kept is not None and not cached.is_file() and (self.kept / name).is_file():
            return self.kept / name
        return cached

    def _name(self, number: int) -> str:
        return f"{self.index.shards[number].key}.tokens"

    def has(self, number: int) -> bool:
        return self.path(number).is_file()

    def can_make(self, number: int) -> bool:
        """Whether this machine knows the shard's origin."""
        return bool(self.index.shards[number].parts)

    def read(self, number: int) -> NDArray[Any]:
        """The shard's tokens, which are made first if they are missing or damaged.

        Raises:
            UserError: as `make`.
        """
        mapped = self._open(number).train
        return mapped if self.index.shards[number].bytes > LARGE_BYTES else np.array(mapped)

    def put(self, number: int, data: bytes) -> None:
        """Store a token file that another member has sent.

        Raises:
            ValueError: it is damaged, or not this shard.
            OSError: the cache cannot be written.
        """
        shard = self.index.shards[number]
        found = tokens.parse(np.frombuffer(data, np.uint8), self.path(number))
        if found is None or found.about != _about(shard) or not tokens.is_intact(found):
            raise ValueError(f"the file is not shard {number}")
        if found.train.max(initial=0) >= self.index.vocab:
            raise ValueError(f"shard {number} has ids beyond the vocabulary")
        if self.index.known_tokens(number) not in (None, len(found.train)):
            raise ValueError(f"shard {number} has another length than in the index")
        self.room.make(len(data))
        with writing(self.folder / self._name(number), durable=True) as temporary:
            temporary.write_bytes(data)

    def keep(self, numbers: Iterable[int], folder: Path) -> None:
        """Make `folder` hold those of these shards that are here, and no others. They are linked where possible."""
        paths = {path.name: path for path in map(self.path, numbers) if path.is_file()}
        for name, path in paths.items():
            if not (folder / name).is_file():
                duplicate(path, folder / name, link=True)
        for path in folder.glob("*"):
            if path.name not in paths:
                path.unlink()

    def make(self, numbers: Iterable[int]) -> None:
        """Tokenise those of these shards that are missing, on all cores.

        Raises:
            MissingShardError: one has no origin here, or its file has changed or gone.
            UserError: an origin cannot be read, or the cache cannot be written.
        """
        missing = [number for number in numbers if not self.has(number)]
        if not missing:
            return
        # Workers of one machine begin at different shards, instead of waiting for each other.
        first = os.getpid() % len(missing)
        cancelled = threading.Event()
        pool = ThreadPoolExecutor(_thread_count(), "tokenising", cancellation.watch, (cancelled,))
        try:
            results = pool.map(self._make, missing[first:] + missing[:first])
            deque(progress.counted(results, "tokenising shards", len(missing)), maxlen=0)
        finally:
            cancelled.set()
            pool.shutdown(cancel_futures=True)

    def check(self, numbers: Sequence[int]) -> None:
        """Check that the local files still have the text of those of these shards that are missing.

        Raises:
            MissingShardError: one has changed or gone.
        """
        missing = [number for number in numbers if not self.has(number)]
        for number in progress.counted(missing, "checking the text", len(missing)):
            self._check(number)

    def _check(self, number: int) -> None:
        for part in self.index.shards[number].parts:
            if not readers.is_remote(part):
                with _origin(part):
                    deque(readers.pieces_of(part, self.index.source_of(number).reading), maxlen=0)

    def prepare(self, numbers: Sequence[int]) -> None:
        """Have background threads make these shards, before those that were asked for earlier."""
        wanted = [number for number in numbers if self.can_make(number) and not self.has(number)]
        with self._mutex:
            self._queue = deque(dict.fromkeys([*wanted, *self._queue]))
            for number in wanted:
                self._failures.pop(number, None)
            while self._threads < min(len(self._queue), _thread_count()):
                self._threads += 1
                threading.Thread(target=self._work, name="tokenising ahead").start()

    def failure(self, number: int) -> Exception | None:
        """The error with which the background threads have failed to make a shard."""
        return self._failures.get(number)

    def wait(self, within_s: float, until: Callable[[], bool]) -> None:
        """Give the background threads at most `within_s` of real time, also in a simulation."""
        deadline = time.monotonic() + within_s
        while not until() and time.monotonic() < deadline:
            time.sleep(_POLL_S)

    def _measure(self) -> float:
        self.folder.mkdir(parents=True, exist_ok=True)
        return self.spare_bytes(self.folder)

    def _protect(self, numbers: Iterable[int]) -> None:
        self._release = self._release or weakref.finalize(self, cache.protect, self.folder, id(self), ())
        cache.protect(self.folder, id(self), map(self._name, numbers))

    def _delete(self, number: int) -> int:
        """Delete a shard from the cache, unless that frees nothing, a process needs it, or its file has changed."""
        path = self.folder / self._name(number)
        with suppress(OSError, UserError):  # on Windows, another worker may be reading it
            status = path.stat()
            if status.st_nlink > 1:
                return 0
            self._check(number)
            if path.name not in cache.protected(self.folder):
                path.unlink()
                return status.st_size
        return 0

    def _work(self) -> None:
        """A background thread, which yields to training. When the process exits, it only completes its shard."""
        if sys.platform == "linux":  # elsewhere the priority is that of the whole process
            with suppress(OSError):
                os.nice(_BACKGROUND_NICENESS)
        while True:
            with self._mutex:
                if not self._queue or not threading.main_thread().is_alive():
                    self._threads -= 1
                    return
                number = self._queue.popleft()
            try:
                self._make(number)
            except Exception as error:  # whoever needs the shard tries again, and gets the error
                self._failures[number] = error

    def _open(self, number: int) -> tokens.Tokens:
        path = self.path(number)
        found = tokens.read(path)
        if found is None:
            with suppress(OSError):
                path.unlink()
            self._make(number)
            found = tokens.read(self.path(number))
        if found is None:
            raise MissingShardError("a shard is damaged", file=str(path), hint="delete it")
        return found

    def _make(self, number: int) -> None:
        shard = self.index.shards[number]
        if self.has(number):
            return
        if not shard.parts:
            raise MissingShardError(f"shard {number} of the run's text is not on this machine", key="data.files")
        try:
            with self._claimed(shard):
                if not self.has(number):
                    rows = self._tokens_of(number)
                    self.room.make(sum(map(len, rows)) * tokens.dtype_for(self.index.vocab).itemsize)
                    tokens.write(self.path(number), [rows], [], tokens.Verbatim(self.index.vocab), _about(shard))
        except OSError as error:
            hint = "set XDG_CACHE_HOME to another folder, and resume"
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                hint = "free some space on that disk, or set XDG_CACHE_HOME to a folder on another one"
            raise UserError(f"cannot be written: {error.strerror}", file=str(self.folder), hint=hint) from error

    def _tokens_of(self, number: int) -> list[NDArray[Any]]:
        made = list[NDArray[Any]]()
        for part in self.index.shards[number].parts:
            with _origin(part):
                made += tokens_of(part, self.index.source_of(number), self._tokenizer)
        return made

    @contextmanager
    def _claimed(self, shard: Shard) -> Iterator[None]:
        """A context in which no other thread or process makes this shard. Many shards share one lock."""
        lock = self.folder / "locks" / shard.key[:2]
        lock.parent.mkdir(parents=True, exist_ok=True)
        lock.touch()
        deadline = time.monotonic() + LOCK_S
        while True:
            with locked(lock) as acquired:
                if acquired or time.monotonic() > deadline:
                    for leftover in self.folder.glob(f".*.{shard.key}.tokens.part") if acquired else ():
                        leftover.unlink(missing_ok=True)  # of a process that was killed
                    yield
                    return
            cancellation.sleep(_POLL_S)


@contextmanager
def _origin(part: Part) -> Iterator[None]:
    """A context that explains why a part cannot be read. A local one could be read when the index was made."""
    try:
        yield
    except (readers.ChangedPartError, readers.UnusableFileError, OSError, UserError) as error:
        is_remote = readers.is_remote(part)
        if isinstance(error, UserError) and (is_remote or error.key == "data.tokenizer"):
            raise
        if is_remote or (isinstance(error, OSError) and not isinstance(error, FileNotFoundError)):
            raise UserError(f"cannot be read or cached: {error}", key="data.files", value=part.file) from error
        state = "has changed since the run began" if os.path.exists(part.file) else "is missing"
        problem = f"{part.file} {state}, and the run needs text from it that is not in the cache"
        hint = "restore the file and resume, or start a new run"
        raise MissingShardError(problem, key="data.files", hint=hint) from error


def _about(shard: Shard) -> dict[str, str]:
    return {"shard": shard.key}


def _thread_count() -> int:
    return min(MOST_THREADS, len(cgroups.processors()))
