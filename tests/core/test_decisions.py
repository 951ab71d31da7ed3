"""Decisions among peers, against the same decision made in one place."""

import pytest
import torch

from shoal.cluster import local
from shoal.core.decisions import collect, decide_at_leader, read, to_payload
from shoal.core.world import Message, Tag, World, dense
from shoal.errors import BadMessage
from shoal.simulation.virtual.simulation import Simulation


@pytest.mark.parametrize("n", [1, 2, 5])
@pytest.mark.parametrize("seed", range(3))
def test_everybody_hears_what_the_first_decides_from_all_in_order(n, seed):
    numbers = torch.randn(n, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))

    async def program(world: World):
        mine = numbers[world.peers.index(world.me)]
        return await decide_at_leader(world, world.peers, Tag("x"), mine, torch.cat, answer=numbers.new_zeros(3 * n))

    found = Simulation(local(n), network_seed=seed).run(program)
    assert all(torch.equal(answer, numbers.reshape(-1)) for answer in found.values())


def test_objects_travel_as_json_and_only_the_first_decides():
    asked = []

    async def program(world: World):
        def decide(said):
            asked.append(world.me)
            return {"all": [each["name"] for each in said]}

        return await decide_at_leader(world, world.peers, Tag("x"), {"name": world.me}, decide)

    cluster = local(3)
    found = Simulation(cluster).run(program)
    assert list(found.values()) == [{"all": list(cluster.peers)}] * 3
    assert asked == [cluster.peers[0]]


def test_some_of_the_peers_settle_among_themselves():
    cluster = local(4)

    async def program(world: World):
        some = [peer for k, peer in enumerate(world.peers) if k % 2 == world.peers.index(world.me) % 2]
        return await decide_at_leader(
            world, some, Tag("x"), {"name": world.me}, lambda said: {"n": len(said), **said[0]}
        )

    found = Simulation(cluster).run(program)
    assert [found[peer]["name"] for peer in cluster.peers] == [*cluster.peers[:2], *cluster.peers[:2]]


def test_without_numbers_the_same_bytes_travel_and_others_are_taken_to_be_like_me():
    sent = []
    for numeric in (True, False):

        async def program(world: World):
            norm = await decide_at_leader(world, world.peers, Tag("x"), torch.ones(2), sum)
            return norm.tolist(), world.sent_bytes

        found = Simulation(local(3), numeric=numeric).run(program)
        assert [norm for norm, _ in found.values()] == [[3.0, 3.0]] * 3
        sent.append([nbytes for _, nbytes in found.values()])
    assert sent[0] == sent[1] == [16, 8, 8]


def test_a_contribution_of_another_shape_names_the_peer():
    async def program(world: World):
        mine = torch.zeros(2 if world.me == world.peers[1] else 1)
        return await collect(world, world.peers, Tag("x", 7), mine)

    with pytest.raises(BadMessage, match=r"at step 7: x.*\(2,\)"):
        Simulation(local(3)).run(program)


def test_what_is_no_json_names_the_peer():
    async def program(world: World):
        if world.me != world.peers[0]:
            await world.send(world.peers[0], Tag("x"), dense(torch.zeros(3)))
            return None
        return await collect(world, world.peers, Tag("x"), {})

    with pytest.raises(BadMessage, match="x: not readable"):
        Simulation(local(2)).run(program)


def test_tensors_of_unequal_length_are_taken_only_where_that_is_expected():
    def settled(ragged: bool):
        async def program(world: World):
            mine, like = torch.ones(2, 1 + world.peers.index(world.me)), torch.zeros(1)
            total = await decide_at_leader(
                world,
                world.peers,
                Tag("x"),
                mine,
                lambda said: sum(x.sum(1)[:1] for x in said),
                answer=like,
                ragged=ragged,
            )
            return float(total)

        return Simulation(local(3)).run(program)

    assert set(settled(True).values()) == {6.0}
    with pytest.raises(BadMessage, match=r"got \(2, 2\)"):
        settled(False)


def test_what_arrives_on_a_device_is_compared_where_mine_is():
    """Transports put every message on the worker's device, and decisions are often made of numbers on the host."""
    message = Message("a", Tag("x"), to_payload(torch.ones(2, 3)))
    assert read(message, torch.zeros(2, 3, device="meta")).device.type == "meta"
    assert read(message, torch.zeros(2, 1, device="meta"), ragged=True).shape == (2, 3)
