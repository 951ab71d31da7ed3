"""How peers reach this machine's workers: the user's port, address and relays, and the port that a run used before."""

from __future__ import annotations

import json
import socket
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.utils.files import write_whole


@dataclass(frozen=True, slots=True, kw_only=True)
class Reach:
    """The user's connection options.

    Args:
        port: the first worker's UDP port; further workers count up. None picks a free one and reuses it on resuming, so
            that older invitations still work.
        address: the public name or IP address that forwards `port` to this machine, if it cannot be discovered.
        relays: URLs of iroh's own relays.
    """

    port: int | None = None
    address: str | None = None
    relays: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.address is not None and self.port is None:
            problem = "which of its ports is forwarded to this machine?"
            raise UserError(problem, key="--address", value=self.address, hint="add --port N")

    def note(self, path: Path) -> None:
        """Store the options for the workers, with a free default port. The run's earlier port and address are kept
        unless another port is chosen.

        Raises:
            UserError: the address cannot be resolved.
        """
        if self.address is not None and self.port is not None:
            _places(self.address, self.port)
        before = _read(path)
        chosen = asdict(self)
        if self.port in (None, before.get("port")):
            chosen |= {key: chosen[key] or before.get(key) for key in ("port", "address")}
        write_whole(path, json.dumps({**chosen, "usual": before.get("usual") or _free_port()}))


def links(path: Path, number: int) -> dict[str, Any]:
    """The stored options as arguments of `shoal.transport.peering.endpoint.Endpoint`, for local worker `number`.

    Raises:
        UserError: the address cannot be resolved.
    """
    chosen = _read(path)
    port = chosen.get("port")
    usual = chosen.get("usual")
    if port is None and usual and _free_port(usual + number):
        port = usual
    return {
        "listen": f"0.0.0.0:{0 if port is None else port + number}",
        "relays": tuple(chosen.get("relays", ())),
        "outside": _places(chosen["address"], chosen["port"] + number) if chosen.get("address") else (),
    }


def _places(address: str, port: int) -> tuple[str, ...]:
    try:
        resolved = socket.getaddrinfo(address, port, type=socket.SOCK_DGRAM)
    except OSError as error:
        problem = f"it cannot be resolved ({error.strerror})"
        raise UserError(problem, key="--address", value=address, hint="write the IP address") from None
    return tuple(dict.fromkeys(f"[{at[0]}]:{port}" if ":" in str(at[0]) else f"{at[0]}:{port}" for *_, at in resolved))


def _read(path: Path) -> dict[str, Any]:
    with suppress(FileNotFoundError):
        return json.loads(path.read_bytes())
    return {}


def _free_port(port: int = 0) -> int:
    """`port` if it is free, else 0. Without an argument, any free port."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        try:
            sock.bind(("", port))
        except (OSError, OverflowError):
            return 0
        return sock.getsockname()[1]
