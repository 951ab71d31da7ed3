"""Transfers of immutable content: several holders, interruptions, progress and damaged parts."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import torch

from shoal.core.state.packing import pack
from shoal.core.world import Peer, Tag, World
from shoal.elastic.contents import Content, Download
from shoal.elastic.transfers import fetch, serve
from shoal.errors import BadMessage
from shoal.runtime.step.state_transfer import ProgressText
from shoal.simulation.virtual.faults import Strain
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat

A, B, C = flat(3).peers
TAG = Tag("model")
BANDWIDTH = 2e4
NBYTES = 4 * 4 * 25_000


def values(index: int) -> torch.Tensor:
    return torch.randn(25_000, generator=torch.Generator().manual_seed(index))


def content_of(*indices: int) -> Content:
    return Content.of(len(indices), lambda k: pack({"x": values(indices[k])}))


def check(download: Download, *indices: int) -> None:
    content = download.content()
    assert len(content.items) == len(indices)
    for k, index in enumerate(indices):
        assert torch.equal(torch.as_tensor(content.state(k)["x"]), values(index))


def simulation(*faults: Strain) -> Simulation:
    return Simulation(flat(3, latency=0.02, bandwidth=BANDWIDTH), faults=faults)


def test_each_holder_sends_as_much_as_its_link_carries() -> None:
    download = Download(None)

    async def program(world: World) -> tuple[int, float]:
        if world.me == A:
            await fetch(world, download, [B, C], tag=TAG)
        else:
            await serve(world, content_of(0, 1, 2, 3), A, tag=TAG)
        return world.sent_bytes, world.now()

    rates = {B: BANDWIDTH / 2, C: BANDWIDTH / 6}
    strains = [Strain(links=frozenset({(peer, A)}), at=0.0, seconds=1e9, bandwidth=rates[peer]) for peer in rates]
    results = simulation(*strains).run(program)
    check(download, 0, 1, 2, 3)
    assert results[B][0] / results[C][0] == pytest.approx(3, rel=0.2)
    assert results[A][1] < 1.15 * NBYTES / sum(rates.values())


@pytest.mark.parametrize(("later", "expected"), [((0, 1, 2, 3), 1.0), ((4, 1, 2, 3), 1.25), ((4, 5, 6, 7), 1.6)])
def test_a_download_goes_on_with_another_holder_of_the_same_items(later: tuple[int, ...], expected: float) -> None:
    download = Download(None)

    async def take_part(world: World, holder: Peer, content: Content, tag: Tag) -> None:
        if world.me == A:
            await fetch(world, download, [holder], tag=tag)
        elif world.me == holder:
            await serve(world, content, A, tag=tag)

    async def interrupted(world: World) -> None:
        world.spawn(take_part(world, B, content_of(0, 1, 2, 3), TAG), "transfer")
        await world.sleep(0.6 * NBYTES / BANDWIDTH)
        raise TimeoutError

    async def program(world: World) -> int:
        with suppress(TimeoutError):
            await world.attempt(interrupted(world))
        await take_part(world, C, content_of(*later), Tag("model", 1))
        return world.received_bytes

    received = simulation().run(program)[A]
    check(download, *later)
    assert received / NBYTES == pytest.approx(expected, abs=0.05)


def test_holders_that_differ_send_only_what_they_have_in_common() -> None:
    download = Download(None)

    async def program(world: World) -> int:
        if world.me == A:
            await fetch(world, download, [B, C], tag=TAG)
        else:
            await serve(world, content_of(0, 1) if world.me == B else content_of(2, 1), A, tag=TAG)
        return world.sent_bytes

    assert simulation().run(program)[C] > NBYTES / 8
    check(download, 0, 1)


def test_the_first_holder_is_outvoted_although_each_has_an_item_of_its_own() -> None:
    download = Download(None)
    receiver, *holders = flat(4).peers
    indices = dict(zip(holders, [(0, 2, 3), (0, 1, 4), (0, 1, 5)], strict=True))

    async def program(world: World) -> None:
        if world.me == receiver:
            await fetch(world, download, holders, tag=TAG)
        else:
            await serve(world, content_of(*indices[world.me]), receiver, tag=TAG)

    Simulation(flat(4)).run(program)
    check(download, 0, 1, 4)


def test_both_ends_see_the_total_and_the_time_left() -> None:
    lines: dict[Peer, list[str]] = {A: [], B: []}

    async def program(world: World) -> None:
        progress = ProgressText(world, "the model", lines[world.me].append)
        if world.me == A:
            await fetch(world, Download(None), [B], tag=TAG, on_progress=progress)
        else:
            await serve(world, content_of(0, 1, 2, 3), A, tag=TAG, on_progress=progress)

    Simulation(flat(2, latency=0.02, bandwidth=BANDWIDTH)).run(program)
    assert lines[A][1].startswith("receiving the model: 3")
    assert lines[B][1].startswith(f"waiting for {A}, which is receiving the model: 3")
    for shown in lines.values():
        assert " of 400 kB, " in shown[1]
        assert shown[1].endswith((" 3 s left", " 4 s left"))


def test_content_with_another_digest_is_blamed_on_its_sender() -> None:
    download = Download(None)
    damaged = Content(content_of(0).items, content_of(1).read)

    async def program(world: World) -> None:
        run = partial(fetch, world, download, [B]) if world.me == A else partial(serve, world, damaged, A)
        await run(tag=TAG)

    with pytest.raises(BadMessage, match=f"peer '{B}' .* another digest"):
        Simulation(flat(2)).run(program)
    assert not download.done
