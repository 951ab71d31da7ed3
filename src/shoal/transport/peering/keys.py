"""Identities: a machine has one secret, each worker of a run a key derived from it, and a name derived from that key.

A worker that rejoins a run therefore keeps its name, two runs on one machine do not interfere, and a machine's
identities in different runs cannot be linked.
"""

from __future__ import annotations

import base64
import hmac
import os
import re
import secrets
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal.errors import UserError
from shoal.utils import system
from shoal.utils.installation import install_command

if TYPE_CHECKING:
    from shoal.core.world import Peer

KEY_BYTES = 32
"""Length of a secret, and of an Ed25519 public key."""
SIGNATURE_BYTES = 64
_MOST_WORKERS = 64
"""Workers per machine."""
_LABEL_LETTERS, _PROOF_BYTES = 20, 5


def config_folder() -> Path:
    """``~/.config/shoal`` by default."""
    return system.user_folder("config")


def machine_secret(folder: Path | None = None) -> bytes:
    """This user's secret on this machine, created on first use.

    Args:
        folder: where it is stored; `config_folder` by default.

    Raises:
        UserError: the file is accessible to other users, or does not hold a key.
    """
    path = (folder or config_folder()) / "key"
    try:
        if not path.exists():
            _create(path)
        _check_private(path)
        text = path.read_text(encoding="ascii").strip()
        if not re.fullmatch(f"[0-9a-f]{{{2 * KEY_BYTES}}}", text):
            raise ValueError(text)
    except ValueError:
        hint = "delete it: a new key is created, which gives this machine a new name"
        raise UserError("not a valid key", file=str(path), hint=hint) from None
    except OSError as error:
        hint = "set XDG_CONFIG_HOME to a folder of your own"
        raise UserError(f"the key cannot be stored here: {error.strerror}", file=str(path), hint=hint) from None
    return bytes.fromhex(text)


def worker_secret(machine: bytes, run: bytes, number: int = 0) -> bytes:
    """Derive the secret of this machine's worker `number` in a run.

    Args:
        machine: from `machine_secret`.
        run: the run's id.
    """
    return hmac.digest(machine, b"shoal worker\0" + run + number.to_bytes(4, "big"), "sha256")


def secret_of(peer: Peer, machine: bytes, run: bytes) -> bytes:
    """The secret of the worker of this machine that is called `peer` in a run.

    Raises:
        UserError: it is another machine's, or this one has a new key.
    """
    for number in range(_MOST_WORKERS):
        if fits(peer, public_key(secret := worker_secret(machine, run, number))):
            return secret
    hint = "has its key changed? Start another run, or join again"
    raise UserError(f"{peer} is not a worker of this machine", hint=hint)


def public_key(secret: bytes) -> bytes:
    """The Ed25519 public key of `secret`.

    Raises:
        UserError: iroh is not installed.
    """
    return _iroh().SecretKey.from_bytes(secret).public().to_bytes()


def sign(secret: bytes, message: bytes) -> bytes:
    """The Ed25519 signature of `message`."""
    return _iroh().SecretKey.from_bytes(secret).sign(message).to_bytes()


def is_signed(key: bytes, message: bytes, signature: bytes) -> bool:
    """Whether the holder of the public `key` has made `signature` for `message`."""
    try:
        _iroh().EndpointId.from_bytes(key).verify(message, _iroh().Signature.from_bytes(signature))
    except _iroh().IrohError:
        return False
    return True


def peer_name(label: str, key: bytes) -> Peer:
    """A peer name such as ``oslo-7fq2mxak``: the user's `label` and a suffix derived from the public `key`."""
    plain = re.sub(r"[^a-z0-9]+", "-", label.lower()).strip("-")[:_LABEL_LETTERS].strip("-")
    return f"{plain or 'peer'}-{_proof(key)}"


def fits(peer: Peer, key: bytes) -> bool:
    """Whether `peer` is a valid name for the public `key`."""
    label, _, proof = peer.rpartition("-")
    return proof == _proof(key) and peer == peer_name(label, key)


def key_part(peer: Peer) -> str:
    """The key-derived suffix of a peer name, which does not depend on the label."""
    return peer.rpartition("-")[2]


def _iroh() -> Any:
    try:
        import iroh
    except ImportError as error:
        raise UserError("elastic runs need the iroh library", hint=install_command("open")) from error
    return iroh


def _proof(key: bytes) -> str:
    return base64.b32encode(key[:_PROOF_BYTES]).decode().lower()


def _create(path: Path) -> None:
    """Write a new secret atomically, unless another process does so first."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    aside = path.with_name(f".{secrets.token_hex(4)}.key")
    descriptor = os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "w") as file:
            file.write(secrets.token_hex(KEY_BYTES) + "\n")
            file.flush()
            os.fsync(file.fileno())
        with suppress(FileExistsError):
            os.link(aside, path)
    finally:
        aside.unlink()


def _check_private(path: Path) -> None:
    if not system.is_own(path):
        raise UserError(
            "this key is another user's", file=str(path), hint="set XDG_CONFIG_HOME to a folder of your own"
        )
    if not system.is_private(path):
        hint = f"type: chmod 600 {path} (where that has no effect, set XDG_CONFIG_HOME to a folder on another disk)"
        raise UserError("others may read this key", file=str(path), hint=hint)
