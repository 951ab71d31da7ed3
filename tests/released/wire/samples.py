"""Fixed messages, as Shoal's own code encodes them. Their values are exact on every processor."""

from __future__ import annotations

import asyncio
import hashlib
import zlib
from collections.abc import Iterator
from dataclasses import asdict, replace
from types import SimpleNamespace
from unittest import mock

import torch

from lobbies import CHARTER, Run
from shoal import compress
from shoal.club.lending import protocol as lending
from shoal.club.lending.listener import HostDoor
from shoal.core import decisions
from shoal.core import encoded as payloads
from shoal.core.world import Members, Payload, Tag
from shoal.elastic.replicas.bases import SNAPSHOT_CODEC
from shoal.elastic.replicas.member_state import MemberState
from shoal.elastic.reports import Compute, MemberLinks, MemberReport
from shoal.hub.pieces import PIECE_BYTES, Artifact
from shoal.hub.transfer_rate import DownloadStatus
from shoal.mixing.deltas.messages import Signs, encode
from shoal.roster.time_breakdown import Spent
from shoal.transport import Frame, greeting
from shoal.transport._protocol import Hello
from shoal.transport.frame import pack
from shoal.transport.peering import admission, engine, handshake
from shoal.transport.peering.address import Address
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.invitation import Contact, Invitation
from shoal.transport.peering.keys import key_part, peer_name
from shoal.transport.peering.organisers import Orders, SignedOrders
from shoal.transport.wire import Wire
from shoal.worlds.membership.ballot import Proposal, first_members, listed
from shoal.worlds.membership.peer_view import EMPTY_NOTE, NoteChannel

HOST_KEY, FRIEND_KEY = bytes([1] * 32), bytes([2] * 32)
HOST, FRIEND = peer_name("anna", HOST_KEY), peer_name("bob", FRIEND_KEY)
ADDRESS = str(Address(HOST_KEY, ("192.0.2.1:4000", "anna.example:4000"), "https://relay.example/"))
CONTENT = bytes(PIECE_BYTES) + b"the last piece"
VALUES = (torch.arange(1024.0) * 7 % 16 - 8) / 8
LONGEST_TENSOR_BYTES = 64
"""Of a longer tensor, only a digest is pinned."""


def encoded() -> dict[str, str]:
    """Each sample's name → its bytes, with escapes."""

    async def collect() -> dict[str, bytes]:
        found = await _handshakes() | await _lobby() | await _training() | await _lending()
        return found | dict(_admission()) | dict(_ballots())

    return {name: repr(content)[2:-1] for name, content in asyncio.run(collect()).items()}


def _bytes(frame: Frame) -> bytes:
    head, tensors = pack(frame)
    contents = [tensor.numpy().tobytes() for tensor in tensors]
    return head + b"".join(
        content if len(content) <= LONGEST_TENSOR_BYTES else hashlib.sha256(content).hexdigest()[:16].encode()
        for content in contents
    )


def _invitation(expires: int) -> Invitation:
    with mock.patch("secrets.token_bytes", bytes):
        return CHARTER.invite(expires=expires, contacts=[Contact(peer=HOST, address=ADDRESS)])


async def _handshakes() -> dict[str, bytes]:
    stream = mock.AsyncMock()
    connection = mock.Mock(open_bi=mock.AsyncMock(return_value=mock.Mock(send=lambda: stream)))
    await handshake.say(stream, handshake.Hello(instance=b"instance", answered=2, greeting=b"greeting"))
    answer = handshake.Answer(verdict=handshake.ADMITTED, number=3, seen="192.0.2.2:5000", greeting=b"greeting")
    await handshake.answer(stream, answer)
    await handshake.agree(connection, stream, "192.0.2.1:4000", 1)
    written = [call.args[0] for call in stream.write_all.await_args_list]
    found = dict(zip(("handshake", "its answer", "its confirmation", "a further stream"), written, strict=True))

    socket = mock.Mock()
    greeting.answer(Wire(socket), HOST, "a reason")
    return found | {
        "ALPN": engine.PROTOCOL + b" " + engine.SIDE_PROTOCOL,
        "ALPN of an echo": engine.ECHO_PROTOCOL,
        "TCP handshake": greeting._packed(asdict(Hello(run="run", peer=FRIEND, digest="plan", version=0))),
        "TCP answer": socket.send.call_args.args[0],
        "frame": _bytes(Frame(Tag("kind", 3, (1, ("a", 2))), Payload((VALUES[:2],), 8, "none"), mark=5)),
        "control frame": _bytes(Frame(Tag("alive"), purpose="alive")),
    }


def _admission() -> Iterator[tuple[str, bytes]]:
    invitation = _invitation(2000)
    host = AdmissionControl(HOST, HOST_KEY, charter=CHARTER, catalogue=Artifact.of(CONTENT), now=lambda: 1000.0)
    host.address = lambda: ADDRESS
    host.known = lambda: {HOST: ADDRESS}
    host.revoke(["revoked"])
    host.expel({"expelled": "a reason"})
    with mock.patch("shoal.PROTOCOL", 1), mock.patch.object(admission, "full_version", return_value="a version"):
        guest_greeting = AdmissionControl(FRIEND, FRIEND_KEY, part="guest", invitation=invitation).greeting(HOST_KEY)
    yield "invitation", str(invitation).encode()
    yield "signed invitation", str(replace(invitation, admits=invitation.admits.signed(bytes(32)))).encode()
    yield "guest's greeting", guest_greeting
    host.admit(FRIEND_KEY, guest_greeting)
    yield "member's greeting to a guest", host.greeting(FRIEND_KEY)


async def _lobby() -> dict[str, bytes]:
    run = Run()
    host = await run.peer("anna")
    friend = await run.peer("bob")
    artifact = run.shelves[host.me].put(CONTENT)
    spent = Spent(steps=4, step_s=2.0, computing_s=1.5, waiting_s={FRIEND: 0.5}, sent_bytes={FRIEND: 100.0})
    with mock.patch.object(run.cables, "carry", wraps=run.cables.carry) as carry:
        await asyncio.sleep(0)  # they meet
        host.say({"download": DownloadStatus(1, 2, 3).encode(), "spent": spent.encode()})
        host.revoke(["revoked"])
        host.expel({"expelled": "a reason"})
        host.obey(SignedOrders.of(Orders(revision=1, hosts=[key_part(host.me)], appointed=[]), b"anna".ljust(32)))
        await friend.downloader.fetch_bytes(artifact, most=len(CONTENT))
    await run.close()
    frames = sorted((call.args[2] for call in carry.call_args_list), key=_bytes)
    return {frame.tag.kind: _bytes(frame) for frame in frames}


def _ballots() -> Iterator[tuple[str, bytes]]:
    members: Members = replace(first_members([HOST, FRIEND]), epoch=2, since=7, bypassed=(FRIEND,))
    send = mock.Mock()
    channel = NoteChannel(HOST, send, lambda: ADDRESS, mock.Mock())
    proposal = Proposal(4, members.peers, broken=True)
    channel.send(
        FRIEND, {**EMPTY_NOTE, "members": listed(members), "ask": asdict(proposal), "where": channel.where([])}
    )
    yield "ballot", send.call_args.args[1].encode()
    yield "ballot's defaults", repr(EMPTY_NOTE).encode()


async def _training() -> dict[str, bytes]:
    world = mock.Mock(numeric=True, device="cpu", me=HOST, peers=(HOST, FRIEND), send=mock.AsyncMock())
    world.spawn = lambda coro, name: asyncio.create_task(coro)
    world.recv = mock.AsyncMock(side_effect=lambda *_, **__: SimpleNamespace(body=world.send.call_args.args[2]))
    report = MemberReport(
        held=MemberState(line="line", done=3), compute=Compute(speed=0.5), links=MemberLinks(near={FRIEND: (0.25, 1e6)})
    )
    await decisions.all_gather(world, Tag("report"), report)
    (compressed,) = world.send.await_args.args[2].tensors
    found = {"report, decompressed": zlib.decompress(compressed.numpy().tobytes())}  # zlib's builds differ
    found["decision"] = _bytes(Frame(Tag("decision"), decisions.to_payload({"step": 3})))

    (delta,) = Signs(rows=encode(VALUES), samples=6, behind=1, usual=0.5).bodies(1024)
    found["delta"] = _bytes(Frame(Tag("deltas", 3), delta))
    for codec in dict.fromkeys(("none", "fp16", "int8", "int4", SNAPSHOT_CODEC)):
        found[f"codec {codec}"] = _bytes(Frame(Tag("values"), payloads.encode(compress.parse(codec), VALUES)))
    return found


async def _lending() -> dict[str, bytes]:
    standing = _invitation(lending.STANDING)
    endpoint = mock.AsyncMock()
    with mock.patch.object(lending, "Endpoint", return_value=endpoint):
        async with lending.Channel(HOST, bytes(32), mock.Mock(), lending.Order.model_validate_json) as channel:
            endpoint.start.await_args.kwargs["on_met"](FRIEND)
            await channel.repeat(FRIEND, lending.Order(state="run", session="session", invitation="shoal1"))
            await channel.repeat(FRIEND, lending.LenderStatus(address=ADDRESS, session="session", problem="a reason"))
    order, status = (_bytes(call.args[1]) for call in endpoint.send.await_args_list)
    return {
        "standing invitation": str(standing).encode(),
        "lender's introduction": HostDoor(FRIEND, standing).greeting(HOST_KEY),
        "order to a lender": order,
        "lender's status": status,
    }
