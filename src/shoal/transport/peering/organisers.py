"""Who may invite and expel: every member, unless the host reserves that for itself and those that it names.

All members hold the run's secret, so it cannot tell them apart. Organisers therefore sign their `Orders` and their
invitations with their own keys. Any member can pass orders on, and verify them while their author is away.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import TYPE_CHECKING, Annotated

from pydantic import BaseModel, ConfigDict, Field

from shoal.transport.peering.invitation import Pass
from shoal.transport.peering.keys import is_signed, key_part, peer_name, public_key, sign

if TYPE_CHECKING:
    from shoal.core.world import Peer

_ORDERS = b"shoal orders\0"
_Part = Annotated[str, Field(pattern=r"^[a-z2-7]{8}$")]


class Orders(BaseModel):
    """All that one organiser has decided. Members are named by the key-derived parts of their names.

    Args:
        revision: an organiser's orders replace those with a lower one.
        hosts: in the host's orders, the workers of its machine.
        appointed: in the host's orders, the other organisers; None if every member is one.
        revoked, expelled: as in `AdmissionControl`. Each organiser repeats the others', which thus outlast their posts.
    """

    model_config = ConfigDict(strict=True, frozen=True)
    revision: int = 0
    hosts: list[_Part] = []
    appointed: list[_Part] | None = None
    revoked: list[str] = []
    expelled: dict[str, str] = {}


class SignedOrders(BaseModel):
    """`Orders` as JSON `text`, with their author's public key and signature in hexadecimal."""

    model_config = ConfigDict(strict=True, frozen=True)
    text: str
    key: str = Field(pattern=r"^[0-9a-f]{64}$")
    signature: str = Field(pattern=r"^[0-9a-f]{128}$")

    @classmethod
    def of(cls, orders: Orders, secret: bytes) -> SignedOrders:
        text = orders.model_dump_json(exclude_defaults=True)
        return cls(text=text, key=public_key(secret).hex(), signature=sign(secret, _ORDERS + text.encode()).hex())

    @property
    def author(self) -> str:
        """The key-derived part of its name."""
        return key_part(peer_name("", bytes.fromhex(self.key)))

    @property
    def is_authentic(self) -> bool:
        return is_signed(bytes.fromhex(self.key), _ORDERS + self.text.encode(), bytes.fromhex(self.signature))

    def read(self) -> Orders:
        """Raises `ValueError` if the text is malformed."""
        return Orders.model_validate_json(self.text)


class Organisers:
    """What one peer knows of the organisers. The first orders that name their author as the host settle who that is.

    Args:
        expelled: the key-derived parts of the expelled members' names; they are no organisers.
        stored: orders that were accepted earlier, in the order of `signed`. Their signatures are not checked again.
    """

    def __init__(self, expelled: Container[str], stored: Iterable[SignedOrders] = ()) -> None:
        self._expelled = expelled
        self._host_key = ""
        self.rules = Orders()
        """The host's orders."""
        self.signed: dict[str, SignedOrders] = {}
        """Key → its holder's latest orders. The host's come first, since the others depend on them."""
        for signed in stored:
            self.accept(signed, is_trusted=True)

    @property
    def is_reserved(self) -> bool:
        """Whether only some members may invite and expel."""
        return self.rules.appointed is not None

    def is_host(self, peer: Peer) -> bool:
        return key_part(peer) in self.rules.hosts

    def includes(self, peer: Peer) -> bool:
        """Whether `peer` may invite and expel."""
        appointed = self.rules.appointed
        if appointed is None or self.is_host(peer):
            return True
        return key_part(peer) in appointed and key_part(peer) not in self._expelled

    def accept(self, signed: SignedOrders, *, is_trusted: bool = False) -> Orders | None:
        """Keep and return the orders if they are an organiser's newest. Raises as `SignedOrders.read`."""
        orders = signed.read()
        known = self.signed.get(signed.key)
        if known is not None and known.read().revision >= orders.revision:
            return None
        is_from_host = signed.key == self._host_key or (not self._host_key and signed.author in orders.hosts)
        if not (is_from_host or (self.is_reserved and self.includes(signed.author))):
            return None
        if not (is_trusted or signed.is_authentic):
            return None
        self.signed[signed.key] = signed
        if is_from_host:
            self._host_key = signed.key
            self.rules = orders
        return orders

    def revised(self, orders: Orders, secret: bytes) -> SignedOrders | None:
        """`orders` as the next revision of the holder of `secret`; None if its last one says the same."""
        known = self.signed.get(public_key(secret).hex())
        last = None if known is None else known.read()
        revision = 0 if last is None else last.revision
        if last == orders.model_copy(update={"revision": revision}):
            return None
        return SignedOrders.of(orders.model_copy(update={"revision": revision + 1}), secret)

    def allow(self, admits: Pass) -> bool:
        """Whether an organiser has written the invitation with this pass."""
        keys = [bytes.fromhex(key) for key, signed in self.signed.items() if self.includes(signed.author)]
        return not self.is_reserved or any(admits.is_signed_by(key) for key in keys)
