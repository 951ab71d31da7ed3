"""Admission control: a peer must show a membership ticket or a valid invitation. An unknown client learns nothing.

A newcomer presents its invitation to a member. The reply makes it a member too: it contains the run credentials, the
addresses of other peers and the manifest of the run's artifacts. From then on the newcomer presents a ticket that is
bound to its key. `AdmissionControl` implements both sides.
"""

from __future__ import annotations

import hmac
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

import shoal
from shoal.core.world import Peer
from shoal.hub.pieces import Artifact
from shoal.transport.peering._protocol import Admitted, Refused
from shoal.transport.peering.invitation import Invitation, Pass, RunCredentials
from shoal.transport.peering.keys import fits, key_part
from shoal.transport.peering.organisers import Organisers, SignedOrders
from shoal.utils.installation import full_version
from shoal.utils.text import clock, printable

SPEAKS = 1
"""Version of the greeting; raised on incompatible changes."""
MOST_REVOKED = 500
"""Limit on revoked invitations, which must fit into a greeting."""
MOST_EXPELLED, WHY_BYTES = 20, 60
"""Limits on expelled peers and on the length of each reason, which must also fit."""
MOST_CONTACTS, ADDRESS_LETTERS = 16, 400
MOST_MISMATCHES, VERSION_LETTERS = 32, 40
"""Limits on the remembered guests with another protocol, and on the length of the version that each has named."""

Part = Literal["member", "guest", "relay"]
"""A peer's role. A member trains, a guest downloads what it needs to join, and a relay introduces and forwards."""
_Hex = Annotated[str, Field(pattern=r"^([0-9a-f]{2})*$", max_length=64)]


class _Pass(BaseModel):
    model_config = ConfigDict(strict=True)
    run: _Hex
    serial: _Hex
    expires: int = Field(ge=0, lt=2**32)
    proof: _Hex
    signature: str = Field(default="", pattern=r"^([0-9a-f]{128})?$")

    def read(self) -> Pass:
        run, serial, proof = map(bytes.fromhex, (self.run, self.serial, self.proof))
        return Pass(run=run, serial=serial, expires=self.expires, proof=proof, signature=bytes.fromhex(self.signature))


class Greeting(BaseModel):
    """The admission message. Unknown keys are ignored, so that newer versions can add some."""

    model_config = ConfigDict(strict=True)
    speaks: int
    name: str = Field(max_length=64)
    part: Part
    ticket: _Hex = ""
    admits: _Pass | None = None
    revoked: list[Annotated[str, Field(max_length=8)]] = Field(default=[], max_length=MOST_REVOKED)
    charter: _Hex = ""
    catalogue: Artifact | None = None
    contacts: list[tuple[str, str]] = Field(default=[], max_length=MOST_CONTACTS)
    came_with: str = Field(default="", max_length=8)
    expelled: dict[Annotated[str, Field(max_length=8)], Annotated[str, Field(max_length=WHY_BYTES)]] = Field(
        default={}, max_length=MOST_EXPELLED
    )
    address: str = Field(default="", max_length=ADDRESS_LETTERS)
    now: float | None = Field(default=None, ge=0, lt=2**32)
    protocol: int = Field(default=0, ge=0, lt=2**16)
    version: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Mismatch:
    """A guest that cannot train with this peer. `protocol` is 0 if it has named none."""

    peer: Peer
    protocol: int
    version: str


def read_greeting(said: bytes) -> Greeting | Refused:
    try:
        it = Greeting.model_validate_json(said)
    except ValidationError:
        return Refused("sent a greeting that this version of Shoal cannot read")
    return it if it.speaks == SPEAKS else Refused(f"speaks version {it.speaks} of the greeting, not {SPEAKS}")


class AdmissionControl:
    """The admission control of one peer; implements `shoal.transport.peering.Door`.

    Args:
        key: this peer's public key, from which the name `me` is derived.
        charter: the run credentials; None until they are received from a contact in `invitation`.
        invitation: if `charter` belongs to another run, the registration line of a relay that is to serve that run.
        catalogue: the artifact that lists all others. Members send it to guests.
        came_with: the name of the invitation with which this machine joined.
        now: the run's clock in seconds since 1970, by which invitations expire.
    """

    def __init__(
        self,
        me: Peer,
        key: bytes,
        *,
        part: Part = "member",
        charter: RunCredentials | None = None,
        invitation: Invitation | None = None,
        catalogue: Artifact | None = None,
        came_with: str = "",
        now: Callable[[], float] = time.time,
    ) -> None:
        self.me, self.charter, self.catalogue = me, charter, catalogue
        self.part: Part = part
        self.parts: dict[Peer, Part] = {}
        """Each peer's role at its latest admission."""
        self.revoked: dict[str, None] = {}
        """Names of revoked invitations, in the order in which they became known."""
        self.expelled: dict[str, str] = {}
        """Expelled peers: the key-derived part of the name → the reason."""
        self.organisers = Organisers(self.expelled)
        self.came_with: dict[Peer, str] = {me: came_with}
        """The invitation with which each peer claims to have joined."""
        self.known: Callable[[], Mapping[Peer, str]] = dict
        """Supplies the peer addresses that are sent to an admitted guest."""
        self.heard_of: dict[Peer, str] = {}
        """Peer addresses received from relays, and from members that admitted this peer as a guest."""
        self.address: Callable[[], str] = str
        """Supplies this peer's address."""
        self.addresses: dict[Peer, str] = {}
        """The address that each peer gave in its greeting."""
        self.clock_offset: float | None = None
        """For a guest: seconds by which the run's clock is ahead of the local one."""
        self.mismatches: dict[bytes, Mismatch] = {}
        """The admitted guests with another protocol, by their keys. They refuse the run on reading its manifest."""
        self._key, self._invitation, self._now = key, invitation, now
        self._version = full_version() if part == "guest" else ""
        self._keys: dict[Peer, bytes] = {me: key}
        self._guests: dict[bytes, bool] = {}  # just admitted as a guest → whether it still needs the credentials

    def revoke(self, names: Iterable[str]) -> list[str]:
        """Revoke these invitations and return the newly revoked ones."""
        news = [name for name in dict.fromkeys(names) if name not in self.revoked]
        news = news[: MOST_REVOKED - len(self.revoked)]
        self.revoked.update(dict.fromkeys(news))
        return news

    def expel(self, whom: Mapping[str, str]) -> dict[str, str]:
        """Ban these peers, except the host's, and return the newly banned ones."""
        news = [part for part in whom if part not in self.expelled and not self.organisers.is_host(part)]
        found = {part: _brief(whom[part]) for part in news[: MOST_EXPELLED - len(self.expelled)]}
        self.expelled |= found
        return found

    def hear(self, *, revoked: Iterable[str] = (), expelled: Mapping[str, str] | None = None) -> None:
        """Apply what a member says without a signature, if every member may revoke and expel."""
        if not self.organisers.is_reserved:
            self.revoke(revoked)
            self.expel(expelled or {})

    def obey(self, *orders: SignedOrders) -> None:
        """Apply those of `orders` that are an organiser's newest. Raises as `Organisers.accept`."""
        for accepted in filter(None, map(self.organisers.accept, orders)):
            for host in self.organisers.rules.hosts:  # it may have been reported as expelled before it was known
                self.expelled.pop(host, None)
            self.revoke(accepted.revoked)
            self.expel(accepted.expelled)

    def greeting(self, to: bytes) -> bytes:
        told = Greeting(speaks=SPEAKS, name=self.me, part=self.part)
        if self.part == "guest":
            told.protocol = shoal.PROTOCOL
            told.version = self._version
        if self.charter is not None:
            told.ticket, told.revoked = self.charter.ticket(self._key).hex(), list(self.revoked)
            told.expelled, told.came_with = self.expelled, self.came_with[self.me]
            told.catalogue, told.now = self.catalogue, self._now()
            if self.part == "member":
                told.address = self.address()[: ADDRESS_LETTERS + 1]
                if len(told.address) > ADDRESS_LETTERS:
                    told.address = told.address.rpartition(",")[0]
            if to in self._guests or self.part == "relay":
                told.charter = self.charter.secret.hex() if self._guests.pop(to, False) else ""
                told.contacts = list(self.known().items())[:MOST_CONTACTS]
        if self._invitation is not None and (self.charter is None or self.charter.run != self._invitation.admits.run):
            if self.charter is not None and fits(self._invitation.contacts[0].peer, to):
                told.charter = self.charter.secret.hex()
            admits = self._invitation.admits
            told.admits = _Pass(
                run=admits.run.hex(),
                serial=admits.serial.hex(),
                expires=admits.expires,
                proof=admits.proof.hex(),
                signature=admits.signature.hex(),
            )
        return told.model_dump_json(exclude_defaults=True).encode()

    def admit(self, key: bytes, said: bytes) -> Admitted | Refused:
        it = read_greeting(said)
        if isinstance(it, Refused):
            return it
        if not fits(it.name, key) or self._keys.get(it.name, key) != key:
            return Refused(f"calls itself {it.name!r}, which is not the name of its key")
        if (why := self.expelled.get(key_part(it.name))) is not None:
            return Refused(f"{it.name} was expelled", told=expelled_text(why))
        refused = self._judge_host(it) if self.charter is None else self._judge(key, it, self.charter)
        if refused is not None:
            return refused
        self._keys[it.name], self.parts[it.name], self.came_with[it.name] = key, it.part, it.came_with
        if it.part == "guest":
            self._guests[key] = not it.ticket
            if it.protocol != shoal.PROTOCOL and len(self.mismatches) < MOST_MISMATCHES:
                version = printable(it.version)[:VERSION_LETTERS]
                self.mismatches.setdefault(key, Mismatch(peer=it.name, protocol=it.protocol, version=version))
        if self.part == "guest":
            self.catalogue = self.catalogue or it.catalogue
            if self.clock_offset is None and it.now is not None and it.part != "guest":
                self.clock_offset = it.now - self._now()
        if self.part == "guest" or it.part == "relay":
            self.heard_of |= {peer: address for peer, address in it.contacts if peer != self.me}
        self.addresses[it.name] = it.address
        return Admitted(it.name)

    def is_for(self, key: bytes, it: Greeting) -> bool:
        """Whether the greeting's ticket, or else its invitation, belongs to this run."""
        assert self.charter is not None
        if it.ticket:
            return hmac.compare_digest(bytes.fromhex(it.ticket), self.charter.ticket(key))
        return it.admits is not None and it.admits.read().run == self.charter.run

    def _judge(self, key: bytes, it: Greeting, charter: RunCredentials) -> Refused | None:
        """Refuse a peer that has neither a ticket nor a valid invitation."""
        if it.ticket:
            if not self.is_for(key, it):
                invited = it.admits is not None and charter.wrote(it.admits.read())
                told = "this is an invitation to a run, not the line that `shoal relay` prints" if invited else ""
                return Refused(f"{it.name} is a member of another run", told)
            self.hear(revoked=it.revoked, expelled=it.expelled)
            return None
        if it.admits is None or it.part != "guest":
            return Refused(f"{it.name} has no invitation" if it.admits is None else f"{it.name} is not a {it.part} yet")
        admits = it.admits.read()
        if admits.run != charter.run:
            return _turned_away(it.name, "is to another run")
        if not charter.wrote(admits):
            return Refused(f"{it.name} has an invitation that no member wrote")
        if admits.name in self.revoked:
            return _turned_away(it.name, "was revoked")
        if not self.organisers.allow(admits):
            return _turned_away(it.name, "is not from the host or one of its organisers")
        if (late := self._now() - admits.expires) > 0:
            return _turned_away(it.name, f"expired {clock(late)} ago")
        return None

    def _judge_host(self, it: Greeting) -> Refused | None:
        """Check that the peer is a contact in the invitation, and adopt the run credentials that it sent."""
        assert self._invitation is not None, "a peer without run credentials has an invitation"
        if it.name not in [contact.peer for contact in self._invitation.contacts]:
            return Refused(f"{it.name} is not named in the invitation")
        charter = RunCredentials(bytes.fromhex(it.charter))
        if charter.run != self._invitation.admits.run:
            return Refused(f"{it.name} is not in the run of this invitation")
        self.charter = charter
        self.hear(revoked=it.revoked, expelled=it.expelled)
        return None


def expelled_text(why: str) -> str:
    """The message shown to an expelled peer."""
    return f"this machine was expelled from the run{why and f': {why}'}"


def _brief(why: str) -> str:
    plain = "".join(letter for letter in " ".join(why.split()) if letter.isprintable())
    return plain.encode()[:WHY_BYTES].decode(errors="ignore")


def _turned_away(name: Peer, why: str) -> Refused:
    return Refused(f"{name} has an invitation that {why}", told=f"this invitation {why}; ask for another one")
