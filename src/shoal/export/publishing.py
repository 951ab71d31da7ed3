"""Pushes an export to a model repository on the Hugging Face Hub, in one commit."""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

from shoal.errors import Notice, UserError
from shoal.export import export_files
from shoal.hub import hub_requests, repositories
from shoal.hub.local_paths import settings_without_paths
from shoal.utils import progress
from shoal.utils.text import size

KEY = "--push"
_WRITE_HINT = "run `hf auth login` or set HF_TOKEN, with a token that may write"
_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)
_WEIGHTS = re.compile(r"(model|pytorch_model|adapter_model)(-\d+-of-\d+)?\.(safetensors|bin|gguf)(\.index\.json)?")


@dataclass(frozen=True, slots=True, kw_only=True)
class Repository:
    """A repository that exists, and that the user may write. `files` are those that it has."""

    name: str
    url: str
    is_private: bool
    files: Collection[str]


def open_repository(name: str, *, public: bool, force: bool) -> Repository:
    """Check the name and the token, and create the repository if there is none. Its visibility is never changed.

    Args:
        public: create it as a public one, or accept that it is.
        force: accept that it holds a model.

    Raises:
        UserError: a push would fail, or would publish or replace something that the user has not asked for.
    """
    library = hub_requests.library()
    _check_name(name)
    if library.constants.HF_HUB_OFFLINE:
        raise UserError("offline mode is on", key=KEY, hint="unset HF_HUB_OFFLINE")
    if (token := library.get_token()) is None:
        raise UserError("you are not logged in to the Hugging Face Hub", key=KEY, hint=_WRITE_HINT)
    api = library.HfApi(token=token)
    info = _request(name, partial(_existing, api, name))
    if info is None:
        _check_owner(name, _request(name, api.whoami))
        _request(name, partial(api.create_repo, name, private=not public))
        return Repository(name=name, url=f"{api.endpoint}/{name}", is_private=not public, files=())
    _request(name, partial(api.auth_check, name, write=True))
    files = [file.rfilename for file in info.siblings or ()]
    if not info.private and not public:
        hint = "add --public to publish the model there, or name another repository"
        raise UserError("this repository is public", key=KEY, value=name, hint=hint)
    if not force and any(map(_WEIGHTS.fullmatch, files)):
        hint = "add --force to replace it, or name another repository"
        raise UserError("this repository holds a model already", key=KEY, value=name, hint=hint)
    if info.private and public:
        text = f"{name} exists and stays private; to publish it with its history, see {api.endpoint}/{name}/settings"
        warnings.warn(text, Notice, stacklevel=2)
    return Repository(name=name, url=f"{api.endpoint}/{name}", is_private=bool(info.private), files=files)


def _check_name(name: str) -> None:
    library = hub_requests.library()
    try:
        library.utils.validate_repo_id(name)
    except library.errors.HFValidationError:
        pass
    else:
        if _NAME.fullmatch(name):
            return
    hint = "write USER/NAME, with letters, digits and single hyphens, dots or underscores"
    raise UserError("not the name of a repository", key=KEY, value=name, hint=hint)


def _existing(api: Any, name: str) -> Any:
    """The description of the repository; None if there is none that the token may read."""
    try:
        return api.model_info(name, timeout=hub_requests.ANSWER_S)
    except hub_requests.library().errors.RepositoryNotFoundError:
        return None


def _check_owner(name: str, account: Mapping[str, Any]) -> None:
    owners = [account["name"], *(organisation["name"] for organisation in account.get("orgs", ()))]
    owner, _, model = name.partition("/")
    if owner.casefold() not in map(str.casefold, owners):
        problem = f"you are logged in as {owners[0]}, who cannot create repositories for {owner}"
        raise UserError(problem, key=KEY, value=name, hint=f"write {owners[0]}/{model}")


def push(repository: Repository, folder: Path, files: Collection[str], *, card: str, message: str) -> None:
    """Upload these `files` of `folder` and the model `card`, and delete the files of a model that they replace.

    Raises:
        UserError: the upload has failed. `folder` is unchanged.
    """
    library = hub_requests.library()
    contents = {name: _content(folder / name) for name in files} | {export_files.CARD: card.encode()}
    replaceable = export_files.names_of(layout="huggingface", gguf=True)
    stale = [name for name in repository.files if name in replaceable or _WEIGHTS.fullmatch(name)]

    def commit() -> None:
        operations = [library.CommitOperationAdd(name, content) for name, content in contents.items()]
        operations += [library.CommitOperationDelete(name) for name in stale if name not in contents]
        api = library.HfApi(token=library.get_token())
        api.create_commit(repository.name, operations, commit_message=message)

    nbytes = sum((folder / name).stat().st_size for name in files)
    try:
        with progress.activity(f"uploading {size(nbytes)} to {repository.name}"), _without_bars():
            _request(repository.name, commit)
    except UserError as error:
        hint = f"the export is in {folder}; {error.hint}, with --force"
        raise UserError(error.problem, key=KEY, value=repository.name, hint=hint) from error


def _content(file: Path) -> Path | bytes:
    """`file`, or its content without the way to a base model on this machine."""
    cleaned = settings_without_paths(file) if file.name == repositories.ADAPTER_CONFIG else None
    return cleaned or file


def _without_bars() -> AbstractContextManager[object]:
    """An upload takes no progress bar of Shoal's."""
    library = hub_requests.library()
    is_set_by_user = library.constants.HF_HUB_DISABLE_PROGRESS_BARS is not None
    return nullcontext() if is_set_by_user else library.utils.disable_progress_bars()


def _request[T](name: str, request: Callable[[], T]) -> T:
    try:
        with hub_requests.supervised():
            return request()
    except (OSError, ValueError, RuntimeError, hub_requests.library().errors.HTTPError) as error:
        status = hub_requests.refusal_status(error)
        if status == HTTPStatus.UNAUTHORIZED:
            problem = "the Hugging Face Hub does not accept your token"
            hint = f"{_WRITE_HINT}, and try again"
        elif (denial := hub_requests.denial(error)) is not None:
            problem = denial[0]
            hint = f"{_WRITE_HINT}, and try again" if status == HTTPStatus.FORBIDDEN else "try again in a few minutes"
        else:
            problem = f"the request to the Hugging Face Hub has failed ({hub_requests.summary(error)})"
            hint = "check the connection and try again"
        raise UserError(problem, key=KEY, value=name, hint=hint) from error
