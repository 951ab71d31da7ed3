from __future__ import annotations

import asyncio
from typing import Any

import pytest
import torch

from lobbies import Run
from shoal.core.world import Tag, dense
from shoal.errors import PeerLost
from shoal.transport import Frame
from shoal.transport.peering import Way
from shoal.transport.peering.dialing import NO_DIRECT_PATH
from shoal.transport.peering.keys import key_part
from shoal.transport.peering.lobby import LAST_WORD_S


async def settled() -> None:
    for _ in range(8):
        await asyncio.sleep(0)


def test_the_world_is_told_of_members_only() -> None:
    async def test() -> None:
        run, told = Run(), list[Any]()
        host = await run.peer(
            "host",
            on_met=lambda peer: told.append(("met", peer)),
            on_lost=lambda peer, why: told.append(("lost", peer)),
            on_frame=lambda peer, frame: told.append((frame.tag.kind, peer)),
        )
        member = await run.peer("member")
        guest, relay = await run.peer("guest", "guest"), await run.peer("relay", "relay")
        await settled()
        for peer in (member, guest, relay):
            await peer.send(host.me, Frame(Tag("x")))
        assert host.here == {member.me, guest.me, relay.me}
        await settled()
        for peer in (guest, relay, member):
            run.cables.cut(host.me, peer.me)
        await settled()
        assert told == [("met", member.me), ("x", member.me), ("lost", member.me)]
        assert host.here == set()
        await run.close()

    asyncio.run(test())


def test_all_members_hear_what_is_revoked_those_who_come_later_too() -> None:
    async def test() -> None:
        run, heard = Run(), list[Any]()
        one = await run.peer("one")
        await run.peer("two", on_revoked=heard.append)
        await settled()
        one.revoke(["aaaaaaaa"])
        one.revoke(["aaaaaaaa", "bbbbbbbb"])
        await settled()
        assert heard == [["aaaaaaaa"], ["bbbbbbbb"]]
        three = await run.peer("three")
        assert list(run.doors[three.me].revoked) == ["aaaaaaaa", "bbbbbbbb"]
        await run.close()

    asyncio.run(test())


@pytest.mark.system
def test_who_is_expelled_is_told_and_shown_out_by_all() -> None:
    async def test() -> None:
        run, lost = Run(), list[Any]()
        bad = await run.peer("bad")
        one = await run.peer("one", on_lost=lambda peer, why: lost.append((peer, why)))
        two = await run.peer("two", on_lost=lambda peer, why: lost.append((peer, why)))
        await settled()
        one.expel({key_part(bad.me): "it  sends\nnonsense"})
        await asyncio.sleep(2 * LAST_WORD_S)
        assert bad.turned_away == "this machine was expelled from the run: it sends nonsense"
        assert lost == [(bad.me, "was expelled")] * 2
        assert (one.here, two.here) == ({two.me}, {one.me})
        two.seek(bad.me, bad.me)
        await settled()
        assert bad.me not in two.here and one.turned_away == ""
        await run.close()

    asyncio.run(test())


def test_members_say_what_they_are_doing() -> None:
    async def test() -> None:
        run = Run()
        one = await run.peer("one")
        one.say({"step": 3})
        two, relay = await run.peer("two"), await run.peer("relay", "relay")
        relay.say({"doing": "forwarding"})
        await settled()
        assert two.doing == {one.me: {"step": 3}, relay.me: {"doing": "forwarding"}}
        assert relay.me in one.here
        one.say({"step": 4})
        await settled()
        assert two.doing[one.me] == relay.doing[one.me] == {"step": 4}
        run.cables.cut(one.me, two.me)
        await settled()
        assert one.me not in two.doing
        await run.close()

    asyncio.run(test())


@pytest.mark.parametrize(
    ("kind", "part"),
    [
        ("ask", ()),
        ("ask", (1, "a")),
        ("piece", ("a",)),
        ("doing", ("{",)),
        ("doing", ("[]",)),
        ("doing", ()),
    ],
)
def test_who_makes_no_sense_is_left(kind: str, part: Any) -> None:
    async def test() -> None:
        run, lost = Run(), list[Any]()
        host = await run.peer("host", on_lost=lambda peer, why: lost.append((peer, why)))
        member = await run.peer("member")
        await settled()
        await member.send(host.me, Frame(Tag(f"lobby/{kind}", 0, part)))
        await settled()
        assert lost == [(member.me, f"sent a 'lobby/{kind}' that makes no sense")]
        await run.close()

    asyncio.run(test())


def test_a_link_that_falls_back_to_a_public_relay_ends_before_it_carries_weights(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        run = Run()
        events = list[str]()
        host = await run.peer("host", on_lost=lambda peer, why: events.append(why))
        friend = await run.peer("friend", on_frame=lambda peer, frame: events.append(frame.tag.kind))
        host.introductions_only = True
        weights = Frame(Tag("weights"), dense(torch.ones(3)))
        await settled()
        await host.send(friend.me, weights)
        monkeypatch.setattr(host, "way", lambda peer: Way(public_relay=True))
        await host.send(friend.me, Frame(Tag("heartbeat")))
        await settled()
        with pytest.raises(PeerLost, match="public relay"):
            await host.send(friend.me, weights)
        await settled()
        assert events == ["weights", "heartbeat", NO_DIRECT_PATH]
        await run.close()

    asyncio.run(test())
