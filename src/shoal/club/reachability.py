"""How peers reach this machine's workers: the user's port, address and relays, and the port that a run used before."""

from __future__ import annotations

import gc
import json
import mmap
import socket
import time
import warnings
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Literal

from shoal.club.local_network import PUBLIC_RELAY, has_public_interface
from shoal.errors import Notice, UserError
from shoal.roster.credentials import NetworkFolder
from shoal.transport.peering import engine
from shoal.transport.peering.address import Address, is_name, is_public, joined
from shoal.transport.peering.invitation import Invitation
from shoal.transport.peering.resolving import look_up
from shoal.transport.peering.upload_limit import CLOCK_BYTES, UploadLimit
from shoal.utils import system
from shoal.utils.deserialize import rebuilt
from shoal.utils.files import write_whole

RELAY_S = 15.0
"""How long the public relays have to answer."""
RELEASE_S = 5.0
"""How long iroh may take to free the port of a closed endpoint."""
UPLOAD_CLOCK = "upload-clock"
"""The file beside the stored options through which a machine's workers share its upload limit."""
RELAY_REMEDY = "one of you can forward a UDP port (--port, --address), or run `shoal relay` on a server"


@dataclass(frozen=True, slots=True, kw_only=True)
class Reach:
    """The user's connection options.

    Args:
        port: the first worker's UDP port; further workers count up. None picks a free one and reuses it on resuming, so
            that older invitations still work.
        address: the public name or IP address that forwards `port` to this machine, if it cannot be discovered.
        relays: URLs of iroh's own relays, or `PUBLIC_RELAY`.
        usual: the port to prefer without `port`, if the run has none yet.
        upload_bytes_per_s: the limit for the whole machine. 0 is no limit, and None keeps that of the run.
    """

    port: int | None = None
    address: str | None = None
    relays: tuple[str, ...] = ()
    usual: int | None = None
    upload_bytes_per_s: float | None = None

    def __post_init__(self) -> None:
        if self.address is not None and self.port is None:
            problem = "which of its ports is forwarded to this machine?"
            raise UserError(problem, key="--address", value=self.address, hint="add --port N")

    @classmethod
    def stored(cls, path: Path) -> Reach:
        """What `note` has written to `path`; the defaults without that file."""
        with suppress(FileNotFoundError):
            return rebuilt(cls, json.loads(path.read_bytes()))
        return cls()

    def note(self, path: Path) -> None:
        """Store the options for the workers, completed as by `settled`."""
        settled = self.settled(path)
        if settled.upload_bytes_per_s:
            write_whole(path.with_name(UPLOAD_CLOCK), bytes(CLOCK_BYTES))
        write_whole(path, json.dumps(asdict(settled)))

    def settled(self, path: Path | None = None, *, probe: bool = False) -> Reach:
        """These options with a free default port, and with a URL for `PUBLIC_RELAY`.

        Invitations name what the run has stored in `path`. So its relays are kept unless others are chosen, and its
        port and address unless another port is.

        Args:
            probe: also replace a public relay's URL with that of the nearest one that answers.

        Raises:
            UserError: the address cannot be resolved, or no public relay has ever answered.
        """
        if self.address is not None and self.port is not None:
            _places(self.address, self.port)
        before = Reach() if path is None else Reach.stored(path)
        relays = self.relays or before.relays
        if PUBLIC_RELAY in relays or (probe and any(map(engine.is_public_relay, relays))):
            nearest = _public_relay((*relays, *before.relays))
            relays = [nearest if relay == PUBLIC_RELAY or engine.is_public_relay(relay) else relay for relay in relays]
        usual = before.usual or self.usual or _free_port()
        limit = before.upload_bytes_per_s if self.upload_bytes_per_s is None else self.upload_bytes_per_s
        chosen = replace(self, relays=tuple(dict.fromkeys(relays)), usual=usual, upload_bytes_per_s=limit)
        if self.port in (None, before.port):
            return replace(chosen, port=before.port, address=self.address or before.address)
        return chosen

    @property
    def is_reachable(self) -> bool:
        """Whether other networks can dial this machine without a relay, as far as it can know."""
        return self.address is not None or has_public_interface()

    def listening(self, number: int = 0) -> dict[str, Any]:
        """The arguments of `links` that say where local worker `number` listens."""
        port = self.port
        if port is None and self.usual and _free_port(self.usual + number):
            port = self.usual
        return {
            "listen": f"0.0.0.0:{0 if port is None else port + number}",
            "outside": _places(self.address, self.port + number) if self.address and self.port else (),
        }

    def await_port(self) -> None:
        """Wait until the launcher's closed endpoint has freed the first worker's port."""
        deadline = time.monotonic() + RELEASE_S
        while self.is_reachable and not _free_port(self.port or self.usual or 0) and time.monotonic() < deadline:
            gc.collect()  # iroh keeps the socket until the last of its objects is freed
            time.sleep(0.05)


@dataclass(frozen=True, slots=True, kw_only=True)
class Relays:
    """The URLs of iroh relays, and the line of a `shoal relay`."""

    urls: tuple[str, ...] = ()
    line: Invitation | None = None


@dataclass(frozen=True, slots=True)
class Access:
    """How other networks reach a run with an invitation. `where` is an endpoint, a relay or a member."""

    kind: Literal["relay", "address", "member", "ipv6", "local"]
    where: str = ""


def access_of(invitation: Invitation, network: NetworkFolder) -> Access:
    """The best way in for an invitation of this machine. Nobody outside is asked, so a firewall goes unnoticed."""
    own = Address.read(invitation.contacts[0].address)
    reach = Reach.stored(network.reach)
    if reach.address and reach.port:
        return Access("address", joined(reach.address, reach.port))
    if own.relay:
        return Access("relay", own.relay)
    views = network.views()
    others = [other for view in views for other in view.others]
    if relays := [other.peer for other in others if other.part == "relay"]:
        return Access("relay", relays[0])
    if place := _public_ipv4(own, without={place for view in views for place in view.observed}):
        return Access("address", place)
    for other in others:
        with suppress(ValueError):  # it has no address
            if _public_ipv4(Address.read(other.address)):
                return Access("member", other.peer)
    return Access("ipv6" if any(is_public(place) for place in own.places if place.startswith("[")) else "local")


def _public_ipv4(address: Address, without: Collection[str] = ()) -> str | None:
    places = [place for place in address.places if place not in without and not place.startswith("[")]
    return next(filter(is_public, places), None)


def links(path: Path, number: int) -> dict[str, Any]:
    """The stored options as arguments of `shoal.transport.peering.endpoint.Endpoint`, for local worker `number`.

    Raises:
        UserError: the address cannot be resolved.
    """
    reach = Reach.stored(path)
    options = {**reach.listening(number), "relays": reach.relays}
    if reach.upload_bytes_per_s:
        with path.with_name(UPLOAD_CLOCK).open("r+b") as file:
            clock = memoryview(mmap.mmap(file.fileno(), CLOCK_BYTES))
        options["upload_limit"] = UploadLimit(reach.upload_bytes_per_s, clock)
    return options


def _public_relay(earlier: Sequence[str]) -> str:
    """The nearest public relay that answers. A run that has used one before also continues if none does."""
    with system.runner() as runner:
        url = runner.run(engine.nearest_relay(engine.public_relays(), RELAY_S))
    if url is not None:
        return url
    problem = f"no public relay has answered within {RELAY_S:g} s"
    url = next(filter(engine.is_public_relay, earlier), None)
    if url is None:
        hint = "check the internet connection, or give this machine's own --port and --address instead"
        raise UserError(problem, key="--relay", hint=hint)
    warnings.warn(f"{problem}: until one does, other networks may not reach this machine", Notice, stacklevel=2)
    return url


def _places(address: str, port: int) -> tuple[str, ...]:
    """A name comes first, and is followed by its present addresses."""
    try:
        place = joined(address.encode("idna").decode(), port)
        numeric = look_up(place)
    except (OSError, UnicodeError) as error:
        problem = f"it cannot be resolved ({error.strerror if isinstance(error, OSError) else 'not a host name'})"
        raise UserError(problem, key="--address", value=address, hint="write the IP address") from None
    return (place, *numeric) if is_name(place) else tuple(numeric)


def _free_port(port: int = 0) -> int:
    """`port` if it is free, else 0. Without an argument, any free port."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        try:
            sock.bind(("", port))
        except OSError, OverflowError:
            return 0
        return sock.getsockname()[1]
