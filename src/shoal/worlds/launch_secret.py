"""The secret by which the processes of one launch recognise each other.

It is ``SHOAL_SECRET`` if that is set for rank 0. Otherwise rank 0 draws one, and leaves it in a file in each folder
that the others may share with it, until all have come. Only the file's name passes through the store. Only the user can
read such a file, and a rank accepts no file that another user could have written or read.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from shoal.errors import UserError
from shoal.utils import system

VARIABLE = "SHOAL_SECRET"
HINT = f"export the same {VARIABLE} on every machine; `openssl rand -hex 16` prints a good one"
SHORTEST = 16
APPEAR_SECONDS = 3.0
"""How long a network file system has to show rank 0's file."""
_PAUSE = 0.1


def new_secret() -> str:
    return secrets.token_hex(32)


def typed_secret(environment: Mapping[str, str]) -> str:
    """The value of `VARIABLE`; empty if it is not set.

    Raises:
        UserError: it is too short.
    """
    secret = environment.get(VARIABLE, "").strip()
    if 0 < len(secret) < SHORTEST:
        raise UserError(f"shorter than {SHORTEST} characters, so it could be guessed", key=VARIABLE, hint=HINT)
    return secret


def stretched(secret: str, salt: str) -> str:
    """A key for a secret that a person may have chosen. scrypt makes each guess at it costly."""
    return hashlib.scrypt(os.fsencode(secret), salt=salt.encode(), n=2**14, r=8, p=1).hex()


def usual_folders(*more: Path) -> list[Path]:
    """Where processes may find each other's files: on one machine, in a shared home, in the working directory, or in
    one of `more`. A folder that does not exist is represented by its nearest parent that does."""
    folders = [Path(tempfile.gettempdir()), system.user_folder("state"), Path(), *more]
    existing = (next(filter(os.path.isdir, (path, *path.parents)), path) for path in map(Path.absolute, folders))
    return list(dict.fromkeys(existing))


@contextmanager
def shared_secret(name: str, folders: Sequence[Path]) -> Iterator[str]:
    """A new secret. While entered, it is in the file `name` of each of `folders` that can keep it private."""
    secret = new_secret()
    with ExitStack() as stack:
        for path in _files(name, folders):
            with suppress(OSError), open(path, "x", encoding="ascii", opener=_for_owner) as file:
                stack.callback(_remove, path)
                if system.is_private(path):  # some file systems ignore modes
                    file.write(secret)
        yield secret


def find_secret(name: str, folders: Sequence[Path]) -> str:
    """The secret that `shared_secret` has left under `name`; empty if none of `folders` has it."""
    deadline = time.monotonic() + APPEAR_SECONDS
    while True:
        for path in _files(name, folders):
            with suppress(OSError, UnicodeError):
                is_safe = not path.is_symlink() and system.is_own(path) and system.is_private(path)
                if is_safe and (secret := path.read_text(encoding="ascii")):
                    return secret
        if time.monotonic() > deadline:
            return ""
        time.sleep(_PAUSE)


def _files(name: str, folders: Sequence[Path]) -> list[Path]:
    return [folder / f".shoal-secret-{name}" for folder in folders]


def _for_owner(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
