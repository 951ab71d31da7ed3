"""Models and tokenizers on the Hugging Face Hub, through `huggingface_hub` with its cache, token and offline mode.

Only data files are downloaded: the configuration, the tokenizer, the licence with the card, and one set of weights.
"""

from __future__ import annotations

import json
import re
import time
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Literal

from shoal.errors import Notice, UserError
from shoal.hub import hub_requests, pieces
from shoal.hub.hub_requests import TOKEN_HINT, denial, is_caused_by, library, refusal_status, retried, summary
from shoal.hub.transfer_rate import RateMeter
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
SUSPENDED_S = 300.0
"""Another process that downloads from the same repository is waited for until it has written nothing for so long."""
_LOCK_POLL_S = 0.2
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
        except (OSError, ValueError, RuntimeError, library().errors.HTTPError) as error:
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


def cached_file(name: str, commit: str | None, file: str) -> Path | None:
    """Where the Hugging Face cache has this file of a repository. Does not use the network."""
    try:
        found = library().try_to_load_from_cache(name, file, revision=commit)
    except UserError, ValueError:
        return None
    return Path(found) if isinstance(found, str) else None


def read_range(
    name: str, commit: str, file: str, start: int, stop: int, chunk: int, *, repo_type: str = "model", retries: int = 0
) -> Iterator[bytes]:
    """Bytes `start` to `stop` of a repository's file, `chunk` at a time.

    Args:
        retries: how often the library repeats a request while the Hub is busy.

    Raises:
        Unavailable: the Hub refuses, is silent for `hub_requests.ANSWER_S`, or offline mode is on.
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
        with hub.utils.http_stream_backoff(
            "GET", url, headers=headers, timeout=hub_requests.ANSWER_S, max_retries=retries, retry_on_exceptions=()
        ) as response:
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
        """If `patient`, wait for the end of an outage or a rate limit."""
        hub = library()
        ask = partial(hub.model_info, self.name, revision=self.revision, timeout=hub_requests.ANSWER_S)
        with visible(f"asking the Hub for {self.name}"):
            info = retried(ask, is_patient=patient)
        there = {file.rfilename for file in info.siblings or ()}
        if (marker := next((file for file in _markers(want) if file in there), None)) is None:
            raise self._lacks("tokenizer" if want == "tokenizer" else _markers(want)[0], there)
        names = TOKENIZER_FILES if want == "tokenizer" else (*TOKENIZER_FILES, *CONFIG_FILES, *EMBEDDING_FILES)
        if want == "adapter":
            names = (*TOKENIZER_FILES, *[name for name in ADAPTER_WEIGHTS if name in there][:1])
        self._get([name for name in names if name in there and name != marker], info.sha)
        if want in ("config", "weights"):
            with suppress(OSError, hub.errors.HTTPError):  # only exports use them, and a mirror may lack them
                self._get([name for name in (*LICENCE_FILES, CARD) if name in there], info.sha, patient=False)
        folder = self._get([marker], self.revision).parent  # last, since it marks completion; this records the branch
        if want == "weights":
            forms = [form for name in WEIGHT_FILES for form in (name, f"{name}.index.json") if form in there]
            if not forms:
                raise self._lacks(" or ".join(WEIGHT_FILES), there)
            first = self._get(forms[:1], folder.name)
            self._get(_shards(first) if first.suffix == ".json" else (), folder.name)
        return folder

    def _get(self, files: Sequence[str], revision: str | None, *, patient: bool = True) -> Path:
        """Download `files`; returns the last."""
        path = ""
        for number, file in enumerate(files, start=1):
            position = f" ({number} of {len(files)})" if len(files) > 1 else ""
            label = f"downloading {self.name}: {file}{position}"
            with visible(label) as show:
                if cached_file(self.name, revision, file) is None:
                    self._wait_for_other_processes()
                bar = _progress_bar(label, show)
                get = partial(library().hf_hub_download, self.name, file, revision=revision, tqdm_class=bar)
                path = retried(get, is_patient=patient)
        return Path(path)

    def _wait_for_other_processes(self) -> None:
        """The library would wait for ever for the lock of a download that Ctrl-Z has suspended."""
        cache = Path(library().constants.HF_HUB_CACHE)
        folder = f"models--{self.name.replace('/', '--')}"
        for file in cache.glob(f"{folder}/blobs/*.incomplete"):
            lock = cache / ".locks" / folder / f"{file.name.partition('.')[0]}.lock"
            with suppress(FileNotFoundError):  # the download has ended
                while _is_held(lock):
                    if time.time() - file.stat().st_mtime > SUSPENDED_S:
                        problem = "another process has begun to download it, and makes no progress"
                        raise UserError(problem, key=self.key, value=self.name, hint="continue or end that process")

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


def _is_held(lock: Path) -> bool:
    with suppress(TimeoutError), library().utils.WeakFileLock(lock, timeout=_LOCK_POLL_S):
        return False
    return True


def _progress_bar(label: str, show: Callable[[str], None]) -> type:
    """The library's progress bar, which calls `show` instead of drawing."""
    meter = RateMeter()

    class Bar(library().utils.tqdm):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **{**kwargs, "disable": True})
            self.update(0)

        def update(self, n: float = 1) -> None:
            self.n += n
            if self.total:
                show(f"{label}, {meter.update(int(self.n), int(self.total), time.monotonic())}")

        def update_transfer(self, *_: Any, **__: Any) -> None:
            """Xet also reports the bytes on the wire, and would otherwise make a second bar for them."""

        set_transfer_postfix_str = update_transfer

    return Bar


def _markers(want: Want) -> Sequence[str]:
    """The first of these files that a repository has is downloaded last."""
    return {"tokenizer": VOCABULARIES, "adapter": [ADAPTER_CONFIG]}.get(want, ["config.json"])
