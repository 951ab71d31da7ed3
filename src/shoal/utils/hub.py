"""Models and tokenizers on the Hugging Face Hub, through `huggingface_hub` with its cache, token and offline mode.

Only data files are downloaded: the configuration, the tokenizer, the licence with the card, and one set of weights.
"""

from __future__ import annotations

import json
import logging
import os
import re
import sys
import threading
import time
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, wait
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache, partial
from http import HTTPStatus
from importlib import import_module
from pathlib import Path
from typing import Any, Literal

from shoal.errors import Notice, UserError
from shoal.utils import pieces
from shoal.utils.installation import install_command
from shoal.utils.text import printable
from shoal.utils.transfer_rate import RateMeter
from shoal.utils.waiting import visible

EMBEDDING_FILES = ("sentence_bert_config.json", "config_sentence_transformers.json")
"""They mark a model of the `sentence-transformers` library."""
PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json")
CONFIG_FILES = ("generation_config.json", *PROCESSOR_FILES, "config.json")
CARD = "README.md"
LICENCE_FILES = tuple(
    f"{stem}{suffix}"
    for stem in ("LICENSE", "LICENCE", "License", "LICENSE-MODEL", "MODEL_LICENSE", "NOTICE", "Notice", "USE_POLICY")
    for suffix in ("", ".txt", ".md")
)
PROCESSOR_TEMPLATE = "chat_template.json"
"""Some multimodal models have their chat template only in this file."""
TOKENIZER_FILES = (
    *("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json"),
    *("chat_template.jinja", "vocab.json", "merges.txt", "tokenizer.model", "spiece.model", "vocab.txt"),
    *("sentencepiece.bpe.model", "spm.model", "source.spm", "target.spm", PROCESSOR_TEMPLATE),
)
VOCABULARIES = (
    *("tokenizer.json", "vocab.json", "vocab.txt"),
    *("tokenizer.model", "spiece.model", "sentencepiece.bpe.model", "spm.model"),
)
"""A folder or repository has a tokenizer if it has one of these files."""
WEIGHT_FILES = ("model.safetensors", "pytorch_model.bin")
"""What ``save_pretrained`` calls the weights, in order of preference. Shards are listed in ``NAME.index.json``."""
ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = ("adapter_model.safetensors", "adapter_model.bin")
ANSWER_S = 20.0
"""Deadline for the Hub to describe a repository."""
STALL_S = 120.0
"""Deadline for a download to make any progress."""
RATE_LIMIT_S = 330.0
"""The longest wait for the end of a rate limit, which the Hub counts in windows of five minutes."""
RETRY_S = 15.0
LONGEST_TIMEOUT_S = 86_400
"""Mirrors advise an ``HF_HUB_ETAG_TIMEOUT`` of decades, but the HTTP client fails with more than 24 days."""
TOKEN_HINT = "run `hf auth login` or set HF_TOKEN"
REPORT_S = 0.25
"""Between two looks at the progress of a request."""
_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*(?<!\.json)")
_COMMIT = re.compile(r"[0-9a-f]{40}")

Want = Literal["tokenizer", "config", "weights", "adapter"]
"""Each includes the files of those before it that the repository has; an adapter comes with its tokenizer alone."""


def is_name(name: str, base: Path) -> bool:
    """Whether `name` is ``owner/repository`` on the Hub. A file or folder of that name in `base` wins."""
    return _NAME.fullmatch(name) is not None and not (base / name).exists()


def weight_files(folder: Path) -> list[Path]:
    """The weight files of a folder that ``save_pretrained`` has written, missing shards included; empty if none.

    Raises:
        ValueError: the list of shards is malformed.
    """
    for name in WEIGHT_FILES:
        if pieces.exists(folder / name):
            return [folder / name]
        if (listed := folder / f"{name}.index.json").is_file():
            return [folder / shard for shard in _shards(listed)]
    return []


def has_weights(folder: Path) -> bool:
    """Whether all weight files are in `folder`, and whole."""
    try:
        files = weight_files(folder)
    except ValueError:
        return False
    return bool(files) and all(file.is_file() for file in files)


def _shards(listed: Path) -> list[str]:
    try:
        names = sorted({*json.loads(listed.read_bytes())["weight_map"].values()})
        if all(Path(name).name == name for name in names):
            return names
    except ValueError, LookupError, TypeError, AttributeError:
        pass
    raise ValueError(f"{listed.name} is not a list of the shards beside it")


def snapshot(name: str, revision: str | None, want: Want, *, key: str) -> Path:
    """The cache folder of a repository, holding the files for `want`. The folder's name is the commit.

    No network is needed for a cached commit or a cached ``tokenizer.json``. A branch is resolved once per process.

    Args:
        revision: a branch, tag or commit; None: the default branch.
        key: the job's key, for errors.

    Raises:
        UserError: the repository is gated, unknown, unreachable or lacks the files.
    """
    where = (name, revision, library().constants.HF_HUB_CACHE)
    asked = _Repository(name, _resolved.get(where, revision), key)
    cached = asked.cached(want)
    # Other vocabularies may be only a part of a tokenizer, whose download was interrupted.
    suffices = want == "tokenizer" and cached is not None and (cached / "tokenizer.json").is_file()
    if cached is None or not (suffices or _COMMIT.fullmatch(asked.revision or "")):
        try:
            cached = asked.download(want, patient=cached is None)
        except (OSError, ValueError, library().errors.HTTPError) as error:
            if cached is None:
                raise asked.explain(error) from error
            if not library().constants.HF_HUB_OFFLINE:
                warnings.warn(
                    f"cannot check the Hub for changes to {name}: using the cached copy", Notice, stacklevel=2
                )
    if not suffices:
        _resolved[where] = cached.name
    return cached


_resolved: dict[tuple[str, str | None, str], str] = {}


class IsAdapter(UserError):
    """The repository holds an adapter, and no model."""


def adapter_snapshot(name: str, revision: str | None, *, key: str) -> Path | None:
    """As `snapshot`, if the repository holds an adapter; None if it holds a model."""
    repository = _Repository(name, revision, key)
    if repository.cached("adapter") is None or repository.cached("config") is not None:
        with suppress(IsAdapter):
            snapshot(name, revision, "config", key=key)
            return None
    return snapshot(name, revision, "adapter", key=key)


class Unavailable(Exception):
    """The Hub does not provide a file; the message says why."""


def cached_file(name: str, commit: str, file: str) -> Path | None:
    """Where the Hugging Face cache has this file of a repository. Does not use the network."""
    try:
        found = library().try_to_load_from_cache(name, file, revision=commit)
    except UserError, ValueError:
        return None
    return Path(found) if isinstance(found, str) else None


def read_range(
    name: str, commit: str, file: str, start: int, stop: int, chunk: int, *, repo_type: str = "model"
) -> Iterator[bytes]:
    """Bytes `start` to `stop` of a repository's file, `chunk` at a time.

    Raises:
        Unavailable: the Hub refuses, is silent for `ANSWER_S`, or offline mode is on.
    """
    try:
        hub = library()
    except UserError as error:
        raise Unavailable("huggingface_hub is not installed") from error
    if hub.constants.HF_HUB_OFFLINE:
        raise Unavailable("HF_HUB_OFFLINE forbids a download from the Hub")
    try:
        headers = {**hub.utils.build_hf_headers(), "Range": f"bytes={start}-{stop - 1}", "Accept-Encoding": "identity"}
        url = hub.hf_hub_url(name, file, revision=commit, repo_type=repo_type)
        with hub.get_session().stream("GET", url, headers=headers, timeout=ANSWER_S) as response:
            hub.utils.hf_raise_for_status(response)
            if response.status_code != HTTPStatus.PARTIAL_CONTENT and start:
                raise ConnectionError("it ignores byte ranges")
            for content in response.iter_bytes(chunk):
                yield content
                if (start := start + len(content)) >= stop:
                    return
        raise ConnectionError("its answer ends early")
    except (OSError, ValueError, hub.errors.HTTPError) as error:
        said = _Repository(name, commit, "").explain(error)
        raise Unavailable(f"the Hub does not provide {name}: {said.problem}; {said.hint}") from error


@dataclass(frozen=True, slots=True)
class _Repository:
    name: str
    revision: str | None
    key: str

    def cached(self, want: Want) -> Path | None:
        paths = (library().try_to_load_from_cache(self.name, file, revision=self.revision) for file in _markers(want))
        if (found := next((path for path in paths if isinstance(path, str)), None)) is None:
            return None
        return Path(found).parent if want != "weights" or has_weights(Path(found).parent) else None

    def download(self, want: Want, *, patient: bool) -> Path:
        """If `patient`, wait for the end of a rate limit."""
        hub = library()
        ask = partial(hub.model_info, self.name, revision=self.revision, timeout=ANSWER_S)
        info = Transfer(f"asking the Hub for {self.name}").run(ask, ANSWER_S, retries=patient)
        there = {file.rfilename for file in info.siblings or ()}
        if (marker := next((file for file in _markers(want) if file in there), None)) is None:
            raise self._lacks("tokenizer" if want == "tokenizer" else _markers(want)[0], there)
        names = TOKENIZER_FILES if want == "tokenizer" else (*TOKENIZER_FILES, *CONFIG_FILES, *EMBEDDING_FILES)
        if want == "adapter":
            names = (*TOKENIZER_FILES, *[name for name in ADAPTER_WEIGHTS if name in there][:1])
        self._get([name for name in names if name in there and name != marker], info.sha)
        if want in ("config", "weights"):
            with suppress(OSError, hub.errors.HTTPError):  # only exports use them, and a mirror may lack them
                self._get([name for name in (*LICENCE_FILES, CARD) if name in there], info.sha)
        folder = self._get([marker], self.revision).parent  # last, since it marks completion; this records the branch
        if want == "weights":
            forms = [form for name in WEIGHT_FILES for form in (name, f"{name}.index.json") if form in there]
            if not forms:
                raise self._lacks(" or ".join(WEIGHT_FILES), there)
            first = self._get(forms[:1], folder.name)
            self._get(_shards(first) if first.suffix == ".json" else (), folder.name)
        return folder

    def _get(self, files: Sequence[str], revision: str | None) -> Path:
        """Download `files`; returns the last."""
        path = ""
        blobs = Path(library().constants.HF_HUB_CACHE, f"models--{self.name.replace('/', '--')}", "blobs")
        for number, file in enumerate(files, start=1):
            position = f" ({number} of {len(files)})" if len(files) > 1 else ""
            transfer = Transfer(f"downloading {self.name}: {file}{position}", blobs)
            get = partial(library().hf_hub_download, self.name, file, revision=revision, tqdm_class=transfer.bar())
            path = transfer.run(get, STALL_S)
        return Path(path)

    def _lacks(self, what: str, there: Collection[str]) -> UserError:
        kind, hint = UserError, "name one in the format of transformers"
        if ADAPTER_CONFIG in there:
            kind, hint = IsAdapter, "it is an adapter: name its base model"
        elif what == "tokenizer" and "preprocessor_config.json" in there:
            hint = "it does not read text: name another model, or give an image model a folder of images per class"
        return kind(f"this repository has no {what}", key=self.key, value=self.name, hint=hint)

    def explain(self, error: BaseException) -> UserError:
        hub = library()
        said = summary(error)
        if is_caused_by(error, hub.errors.RevisionNotFoundError):
            problem, hint = f"{self.name} has no such revision", "write a branch, tag or commit of it, or leave it out"
            return UserError(problem, key="model.revision", value=self.revision, hint=hint)
        if is_caused_by(error, hub.errors.GatedRepoError):
            problem = "this model is gated"
            hint = f"request access at {hub.constants.ENDPOINT}/{self.name}, then {TOKEN_HINT}"
        elif (denied := denial(error)) is not None:
            problem, hint = denied
        elif refusal_status(error) is not None or isinstance(error, hub.errors.HFValidationError):
            problem = "no such folder here, and no such repository on the Hugging Face Hub"
            hint = f"check the spelling; for a private one {TOKEN_HINT}"
        elif hub.constants.HF_HUB_OFFLINE:
            problem, hint = "it is not in the cache, and offline mode is on", "unset HF_HUB_OFFLINE to download it"
        elif isinstance(error, OSError) and error.errno is not None and not isinstance(error, ConnectionError):
            problem, hint = f"it cannot be stored ({said})", "set HF_HOME to a writable folder with enough space"
        elif type(error) is ValueError:
            problem, hint = f"this repository cannot be used ({said})", "name one in the format of transformers"
        else:
            problem = f"the Hugging Face Hub cannot be reached ({said})"
            hint = "check the connection and try again, or name a local folder"
        return UserError(problem, key=self.key, value=self.name, hint=hint)


class _RateLimited(TimeoutError):
    """A rate limit has outlasted `RATE_LIMIT_S`."""


class Transfer:
    """A request that is abandoned when it makes no progress, whatever the library's own timeouts are.

    Args:
        blobs: the folder of the download. The library waits silently while another process downloads the same file.
        is_silent: the caller shows the progress.
    """

    def __init__(self, label: str, blobs: Path | None = None, *, is_silent: bool = False) -> None:
        self._is_silent = is_silent
        self._response: Any = None
        self._received = 0
        self._label = label
        self._blobs = blobs
        self._done = 0.0
        self._total = 0.0
        self._meter = RateMeter()
        self._active = time.monotonic()
        self._counted: object = None  # Xet has a second bar for the same bytes
        self._written = 0
        self._limited_since: float | None = None
        self._has_reported_limit = False
        self._abandoned = threading.Event()

    def bar(self) -> type:
        """The library's progress bar, which reports to this instead of drawing."""
        transfer = self

        class Bar(library().utils.tqdm):
            def __init__(self, *args: Any, **kwargs: Any) -> None:
                if transfer._counted is None:
                    transfer._counted = self
                    transfer._done = kwargs.get("initial") or 0
                    transfer._total = kwargs.get("total") or 0
                super().__init__(*args, **{**kwargs, "disable": True})

            def update(self, n: float = 1) -> Any:
                if transfer._abandoned.is_set():
                    raise CancelledError  # the library then deletes its partial file
                transfer._active = time.monotonic()
                if transfer._counted is self:
                    transfer._done += n
                return super().update(n)

        return Bar

    def watched[T](self, items: Iterable[T]) -> Iterator[T]:
        """`items`, each of which counts as progress. They end with an error once the request is abandoned."""
        for item in items:
            if self._abandoned.is_set():
                raise CancelledError
            self._active = time.monotonic()
            yield item

    def _note_received_bytes(self) -> None:
        """Those of the latest response, for a download without a bar."""
        if self._response is not None and (received := self._response.num_bytes_downloaded) != self._received:
            self._received = received
            self._active = time.monotonic()

    def _note_other_downloads(self) -> None:
        with suppress(OSError):
            files = () if self._blobs is None else self._blobs.glob("*.incomplete")
            if (written := sum(file.stat().st_mtime_ns for file in files)) != self._written:
                self._written = written
                self._active = time.monotonic()

    def run[T](self, request: Callable[[], T], deadline_s: float, *, retries: bool = False) -> T:
        """Run `request` in a thread. Raises `TimeoutError` after `deadline_s` without progress.

        Args:
            retries: repeat it during a rate limit. The library does that only for files.
        """
        result = Future[T]()

        def work() -> None:
            while not result.done():
                try:
                    result.set_result(request())
                except BaseException as error:
                    is_limited = refusal_status(error) == HTTPStatus.TOO_MANY_REQUESTS
                    if not (retries and is_limited) or self._abandoned.wait(RETRY_S):
                        result.set_exception(error)

        hooks = library().get_session().event_hooks["response"]
        hooks.append(self._note_response)
        try:
            with _without_log(), nullcontext() if self._is_silent else visible(self._label) as show:
                threading.Thread(target=work, daemon=True, name="hub").start()
                while not wait([result], min(REPORT_S, deadline_s)).done:
                    self._check_progress(deadline_s)
                    if show is not None and self._total:
                        status = self._meter.update(int(self._done), int(self._total), time.monotonic())
                        show(f"{self._label}, {status}")
        except BaseException:
            self._abandoned.set()
            self._delete_partial_files()
            wait([result], 0.5)  # Windows cannot delete a file while the library has it open
            raise
        finally:
            hooks.remove(self._note_response)
        return result.result()

    def _note_response(self, response: Any) -> None:
        if response.is_success:
            self._response = response
        if response.status_code == HTTPStatus.TOO_MANY_REQUESTS:
            self._limited_since = self._limited_since or time.monotonic()
        elif self._limited_since is not None:
            self._active = time.monotonic()
            self._limited_since = None

    def _check_progress(self, deadline_s: float) -> None:
        if (since := self._limited_since) is not None:
            if time.monotonic() - since >= RATE_LIMIT_S:
                raise _RateLimited
            if not self._has_reported_limit:
                self._has_reported_limit = True
                announce_rate_limit()
            return
        self._note_other_downloads()
        self._note_received_bytes()
        if time.monotonic() - self._active >= deadline_s:
            raise TimeoutError(f"no answer for {deadline_s:g} s")

    def _delete_partial_files(self) -> None:
        """Those of this process that have a unique name, which the library never resumes."""
        import psutil

        with suppress(OSError, psutil.Error):
            for file in (Path(each.path) for each in psutil.Process().open_files()):
                if self._blobs and file.match("*.*.incomplete") and file.parent.samefile(self._blobs):
                    file.unlink()


def announce_rate_limit() -> None:
    """Say why nothing happens. It is not a `Notice`, which is hidden while a job is chosen."""
    sys.stderr.write(f"waiting up to five minutes for the Hub's rate limit; for a higher one {TOKEN_HINT}\n")


@contextmanager
def _without_log() -> Iterator[None]:
    """Without the library's notes on retries and tokens, unless the user has asked for them. Failures are explained."""
    logger = logging.getLogger("huggingface_hub")
    before = logger.level
    if "HF_HUB_VERBOSITY" not in os.environ:
        logger.setLevel(max(before, logging.ERROR))
    try:
        yield
    finally:
        logger.setLevel(before)


@contextmanager
def without_bars() -> Iterator[None]:
    """For requests that take no progress bar of Shoal's, such as uploads."""
    hub = library()
    if hub.utils.are_progress_bars_disabled() or hub.constants.HF_HUB_DISABLE_PROGRESS_BARS is not None:
        yield
        return
    hub.utils.disable_progress_bars()
    try:
        yield
    finally:
        hub.utils.enable_progress_bars()


def _markers(want: Want) -> Sequence[str]:
    """The first of these files that a repository has is downloaded last."""
    return {"tokenizer": VOCABULARIES, "adapter": [ADAPTER_CONFIG]}.get(want, ["config.json"])


def _causes(error: BaseException | None) -> list[BaseException]:
    return [] if error is None else [error, *_causes(error.__cause__)]


def is_caused_by(error: BaseException, *kinds: type[BaseException]) -> bool:
    return any(isinstance(cause, kinds) for cause in _causes(error))


def summary(error: BaseException) -> str:
    """The kind of `error` and the beginning of its message."""
    return printable(f"{type(error).__name__}: {error}".partition("\n")[0][:160])


def denial(error: BaseException) -> tuple[str, str] | None:
    """The problem and a hint, if the Hub has refused because of a rate limit or the token's permissions."""
    if isinstance(error, _RateLimited) or refusal_status(error) == HTTPStatus.TOO_MANY_REQUESTS:
        hint = f"try again in a few minutes; for a higher limit {TOKEN_HINT}"
        return "the Hugging Face Hub limits this machine's requests", hint
    if refusal_status(error) != HTTPStatus.FORBIDDEN:
        return None
    messages = filter(None, (getattr(cause, "server_message", None) for cause in _causes(error)))
    message = " ".join(next(messages, "403 Forbidden").split())[:300]
    hint = f"check the name, and your token's permissions at {library().constants.ENDPOINT}/settings/tokens"
    return f"the Hugging Face Hub refuses access ({printable(message)})", hint


def refusal_status(error: BaseException) -> int | None:
    """The HTTP status with which the Hub refused; None if it failed or did not answer."""
    codes = (getattr(getattr(cause, "response", None), "status_code", None) for cause in _causes(error))
    return next((code for code in codes if code in (401, 403, 404, 429)), None)


def is_transient(error: Unavailable, *, was_reached: bool) -> bool:
    """Whether the same request may succeed a little later.

    Args:
        was_reached: the Hub has answered before. Otherwise a failed connection means that this machine has no access.
    """
    if error.__cause__ is None:
        return False
    for cause in _causes(error):
        if (status := getattr(getattr(cause, "response", None), "status_code", None)) is not None:
            return status == HTTPStatus.TOO_MANY_REQUESTS or status >= HTTPStatus.INTERNAL_SERVER_ERROR
    http_client = import_module(library().errors.HTTPError.__module__)
    return was_reached or is_caused_by(error, TimeoutError, http_client.TimeoutException)


@cache
def library() -> Any:
    """`huggingface_hub`. Raises a `UserError` if it is not installed."""
    try:
        import huggingface_hub
        import huggingface_hub.constants
        import huggingface_hub.errors
        import huggingface_hub.utils
    except ImportError as error:
        raise UserError("names on the Hub need huggingface_hub", hint=install_command("hf")) from error
    constants = huggingface_hub.constants
    constants.HF_HUB_DISABLE_SYMLINKS_WARNING = True  # a paragraph on every Windows; copies work too
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, LONGEST_TIMEOUT_S)
    return huggingface_hub
