"""Invitations: strings of the form ``shoal1…`` that identify a run, give the addresses of some members, and prove that
a member has granted access until a certain time.

All members hold the `RunCredentials`, a secret with which each can issue and verify invitations. An invitation reveals
nothing about what is trained.

    marker   "shoal1": "1" is the format version, and does not occur in base32
    rest     base32 of: bytes that follow (uint16) · run (8) · serial (5) · expires (uint32, seconds since 1970) ·
             proof (16) · for an organiser's signature, 255 and the signature (64) ·
             contacts (see `_pack`) · checksum (4)
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
import secrets
import struct
from collections.abc import Sequence
from dataclasses import dataclass, replace
from io import BytesIO
from ipaddress import ip_address
from typing import TYPE_CHECKING

from shoal.errors import UserError
from shoal.transport.peering.address import Address, is_name, is_public, joined, split
from shoal.transport.peering.keys import KEY_BYTES, SIGNATURE_BYTES, is_signed, peer_name, sign

if TYPE_CHECKING:
    from shoal.core.world import Peer

MARKER = "shoal1"
MOST_CONTACTS = 4
"""Members named in an invitation. With more of them, it stays usable longer as members leave."""
_HEAD = struct.Struct(">8s5sI16s")
MOST_PLACES = 4
"""Endpoints per contact, the most likely first."""
_SUM_BYTES, _LENGTH_BYTES = 4, 2
_SIGNED = b"\xff"
"""No contact begins with this byte."""
_FIRST_LETTERS = 8
"""Base32 characters that encode five bytes."""
_PASTE_HINT = "ask for the whole line again, and paste it between quotes"


@dataclass(frozen=True, slots=True, kw_only=True)
class Contact:
    """A member's name and its `Links.address`."""

    peer: Peer
    address: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Pass:
    """The token that admits a newcomer.

    Args:
        expires: seconds since 1970.
        signature: its author's, in a run in which only some members may invite.
    """

    run: bytes
    serial: bytes
    expires: int
    proof: bytes
    signature: bytes = b""

    @property
    def name(self) -> str:
        """The name by which a user revokes it."""
        return base64.b32encode(self.serial).decode().lower()

    def packed(self) -> bytes:
        """Without the signature."""
        return _HEAD.pack(self.run, self.serial, self.expires, self.proof)

    def signed(self, secret: bytes) -> Pass:
        return replace(self, signature=sign(secret, MARKER.encode() + self.packed()))

    def is_signed_by(self, key: bytes) -> bool:
        return is_signed(key, MARKER.encode() + self.packed(), self.signature)


@dataclass(frozen=True, slots=True, kw_only=True)
class Invitation:
    """A pass, and the members to present it to."""

    admits: Pass
    contacts: tuple[Contact, ...]

    def __str__(self) -> str:
        admits = self.admits
        signature = admits.signature and _SIGNED + admits.signature
        body = admits.packed() + signature + b"".join(map(_pack, self.contacts))
        body += _sum(body)
        whole = len(body).to_bytes(_LENGTH_BYTES, "big") + body
        return MARKER + base64.b32encode(whole).decode().rstrip("=").lower()

    def ways_in(self) -> set[str]:
        """The first contact's public names and IP addresses, and the URL of its iroh relay."""
        address = Address.read(self.contacts[0].address)
        hosts = {split(place)[0] for place in address.places[:MOST_PLACES] if is_public(place)}
        return hosts | ({address.relay.rstrip("/")} if address.relay else set())

    @classmethod
    def find(cls, text: str) -> Invitation:
        """Extract the invitation from `text`, ignoring surrounding text, quoting and line breaks.

        Raises:
            UserError: there is none, or it is damaged or cut short.
        """
        plain = re.sub(r"[^a-z0-9]", "", text.lower())
        found = [match.end() for match in re.finditer(MARKER, plain)]
        if not found:
            hint = f"an invitation is one long word that begins with {MARKER}; `shoal host` and `shoal invite` print it"
            raise UserError("there is no invitation in this", key="INVITATION", value=_brief(text), hint=hint)
        for start in found[:-1]:
            try:
                return cls._read(plain[start:])
            except UserError:
                continue
        return cls._read(plain[found[-1] :])

    @classmethod
    def _read(cls, text: str) -> Invitation:
        """The invitation that `text` begins with."""
        letters = re.split(r"[^a-z2-7]", text, maxsplit=1)[0]
        if len(letters) < _FIRST_LETTERS:
            raise _damaged("the invitation is cut short")
        length = int.from_bytes(_decode(letters[:_FIRST_LETTERS])[:_LENGTH_BYTES], "big")
        needed = -(-(_LENGTH_BYTES + length) * 8 // 5)
        if len(letters) < needed:
            raise _damaged(f"the invitation is cut short: it has {len(letters)} of {needed} letters")
        body = _decode(letters[:needed])[_LENGTH_BYTES:]
        if len(body) < _HEAD.size + _SUM_BYTES or _sum(body[:-_SUM_BYTES]) != body[-_SUM_BYTES:]:
            raise _damaged("the invitation is damaged")
        run, serial, expires, proof = _HEAD.unpack(body[: _HEAD.size])
        rest = body[_HEAD.size : -_SUM_BYTES]
        signature = rest[1 : 1 + SIGNATURE_BYTES] if rest.startswith(_SIGNED) else b""
        admits = Pass(run=run, serial=serial, expires=expires, proof=proof, signature=signature)
        return cls(admits=admits, contacts=_contacts(rest[1 + SIGNATURE_BYTES :] if signature else rest))


@dataclass(frozen=True, slots=True)
class RunCredentials:
    """The secret shared by all members of a run."""

    secret: bytes

    @classmethod
    def new(cls) -> RunCredentials:
        return cls(secrets.token_bytes(32))

    @property
    def run(self) -> bytes:
        """An identifier of the run that reveals nothing about it."""
        return self._prove(b"run")[:8]

    def invite(self, *, expires: float, contacts: Sequence[Contact]) -> Invitation:
        """Create an invitation.

        Args:
            expires: seconds since 1970.
            contacts: only the first `MOST_CONTACTS` are included.
        """
        serial, until = secrets.token_bytes(5), min(int(expires), 2**32 - 1)
        admits = Pass(run=self.run, serial=serial, expires=until, proof=self._of_pass(serial, until))
        return Invitation(admits=admits, contacts=tuple(contacts[:MOST_CONTACTS]))

    def wrote(self, admits: Pass) -> bool:
        """Whether a member of this run issued the pass."""
        mine = self._of_pass(admits.serial, admits.expires)
        return admits.run == self.run and hmac.compare_digest(admits.proof, mine)

    def ticket(self, key: bytes) -> bytes:
        """Proof of membership for the holder of the public `key`; useless with any other key."""
        return self._prove(b"member" + key)

    def _of_pass(self, serial: bytes, expires: int) -> bytes:
        return self._prove(b"pass" + serial + expires.to_bytes(4, "big"))

    def _prove(self, what: bytes) -> bytes:
        return hmac.digest(self.secret, what, "sha256")[:16]


def _pack(contact: Contact) -> bytes:
    """Encode a contact: its name without the key-derived suffix, then its address."""
    address, label = Address.read(contact.address), contact.peer.rpartition("-")[0].encode()
    places = address.places[:MOST_PLACES]
    relay = (address.relay or "").encode()
    return b"".join(
        (
            bytes([len(label)]) + label + address.key,
            bytes([len(places)]) + b"".join(map(_pack_place, places)),
            bytes([len(relay)]) + relay,
        )
    )


def _pack_place(place: str) -> bytes:
    """Encode an endpoint: length and bytes of its IP address, then its port. A name follows an empty IP address."""
    host, port = split(place)
    fields = [b"", host.encode()] if is_name(place) else [ip_address(host).packed]
    return b"".join(bytes([len(field)]) + field for field in fields) + port.to_bytes(2, "big")


def _contacts(packed: bytes) -> tuple[Contact, ...]:
    """Decode a sequence of contacts encoded by `_pack`."""
    found, stream = list[Contact](), BytesIO(packed)

    def take(count: int) -> bytes:
        if len(piece := stream.read(count)) < count:
            raise ValueError("it ends early")
        return piece

    def take_place() -> str:
        ip = take(take(1)[0])
        host = str(ip_address(ip)) if ip else take(take(1)[0]).decode()
        return joined(host, int.from_bytes(take(2), "big"))

    try:
        while stream.tell() < len(packed):
            label, key = take(take(1)[0]).decode(), take(KEY_BYTES)
            places = tuple(take_place() for _ in range(take(1)[0]))
            relay = take(take(1)[0]).decode()
            found.append(Contact(peer=peer_name(label, key), address=str(Address(key, places, relay or None))))
    except ValueError:
        raise _damaged("the invitation cannot be read by this version of Shoal") from None
    return tuple(found)


def _decode(letters: str) -> bytes:
    return base64.b32decode(letters.upper() + "=" * (-len(letters) % 8))


def _sum(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:_SUM_BYTES]


def _damaged(problem: str) -> UserError:
    return UserError(problem, key="INVITATION", hint=_PASTE_HINT)


def _brief(text: str) -> str:
    words = " ".join(text.split())
    return words if len(words) <= 40 else f"{words[:39]}…"
