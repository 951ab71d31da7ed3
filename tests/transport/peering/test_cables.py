"""The in-memory `Links` that other tests rely on."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
import torch

from cables import Cables
from shoal.core.world import Tag, dense
from shoal.errors import PeerLost
from shoal.transport import Frame
from shoal.transport.peering import Links


async def start(links: Links) -> list[tuple[Any, ...]]:
    """What happens to `links` from now on."""
    told: list[tuple[Any, ...]] = []
    await links.start(
        on_frame=lambda peer, frame: told.append(("frame", peer, frame.tag.step)),
        on_lost=lambda peer, why: told.append(("lost", peer, why)),
        on_met=lambda peer: told.append(("met", peer)),
    )
    return told


async def settled() -> None:
    for _ in range(3):
        await asyncio.sleep(0)


def test_a_frame_is_a_copy_and_a_cut_is_told_to_both_in_order() -> None:
    async def test() -> None:
        cables, got = Cables(), []
        a, b = cables.links("a"), cables.links("b")
        told = await start(a)
        await b.start(on_frame=lambda peer, frame: got.append(frame), on_lost=lambda *_: None, on_met=got.append)
        a.seek("b", b.address)
        x = torch.arange(3.0)
        await a.send("b", Frame(Tag("x", 1), dense(x)))
        x.zero_()
        await settled()
        assert got[0] == "a"
        assert torch.equal(got[1].body.tensors[0], torch.arange(3.0))
        assert b.heard("a") > 12

        await b.send("a", Frame(Tag("x", 2)))
        cables.cut("a", "b", "the cable was cut")
        with pytest.raises(PeerLost, match="not connected"):
            await a.send("b", Frame(Tag("x", 3)))
        cables.heal("b", "a")
        await settled()
        assert told == [("met", "b"), ("frame", "b", 2), ("lost", "b", "the cable was cut"), ("met", "b")]

    asyncio.run(test())


def test_who_ends_a_connection_hears_no_more_of_it() -> None:
    async def test() -> None:
        cables = Cables()
        a, b = cables.links("a"), cables.links("b")
        told_a, told_b = await start(a), await start(b)
        a.seek("b", b.address)
        a.forget("b")
        await settled()
        assert told_a == []
        assert told_b == [("met", "a"), ("lost", "a", "its connection closed")]
        b.seek("a", a.address)
        await settled()
        assert told_a == [("met", "b")]
        await b.send("a", Frame(Tag("last words")))
        await b.close(1.0)
        await settled()
        assert told_a[1:] == [("frame", "b", 0), ("lost", "b", "its connection closed")]
        with pytest.raises(PeerLost):
            a.way("b")

    asyncio.run(test())


def test_who_is_still_sought_is_met_again() -> None:
    async def test() -> None:
        cables = Cables()
        a, b = cables.links("a"), cables.links("b")
        told = await start(a)
        await start(b)
        b.seek("a", a.address)
        await settled()
        a.forget("b")
        await settled()
        assert told == [("met", "b"), ("met", "b")]
        await b.close(0.0)
        await start(again := cables.links("b"))
        again.seek("a", a.address)
        await settled()
        assert told[2:] == [("lost", "b", "its connection closed"), ("met", "b")]

    asyncio.run(test())
