"""A secure sum equals the plain sum of those who contributed, exactly, and the server sees nothing else."""

import random

import numpy as np
import pytest
import torch

from shoal.core.privacy import secagg
from shoal.core.privacy.secagg import Client, Server, TooFewClients
from shoal.core.privacy.secure_sum import from_integers, secure_sum, to_integers
from shoal.core.world import Tag
from shoal.errors import PeerLost
from shoal.simulation.virtual.faults import Crash
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat

NUMEL, LATENCY_S = 257, 0.01
PEERS = [f"p{n:04d}" for n in range(5)]


def vector_of(name):
    return np.random.default_rng(list(name.encode())).integers(0, 2**32, NUMEL, np.uint32)


def plain_sum(names):
    return np.sum([vector_of(name) for name in names], axis=0, dtype=np.uint32)


def until_unmasking(names, leaves):
    """A round up to its last exchange. `leaves` maps a client to the first exchange that it misses, from 0."""
    clients, server = {name: Client(name) for name in names}, Server(NUMEL)
    there = [{name: c for name, c in clients.items() if leaves.get(name, 9) > exchange} for exchange in range(4)]
    graph = server.neighbours({name: client.public_keys() for name, client in there[0].items()})
    routed = server.route({name: client.share(graph[name]) for name, client in there[1].items()})
    masked = {name: client.mask(vector_of(name), routed[name]) for name, client in there[2].items()}
    for name, vector in masked.items():
        server.add(name, vector)
    return server, there[3], masked


def summed(names, leaves):
    server, clients, _ = until_unmasking(names, leaves)
    return server.unmask({name: client.reveal(server.survivors()) for name, client in clients.items()})


@pytest.mark.parametrize("exchange", [None, 0, 1, 2, 3])
def test_the_sum_is_exact_whenever_one_of_three_drops_out(exchange):
    total = summed("abc", {} if exchange is None else {"b": exchange})
    assert total.contributors == (("a", "b", "c") if exchange in (None, 3) else ("a", "c"))
    assert np.array_equal(total.vector, plain_sum(total.contributors))


@pytest.mark.system
def test_many_clients_have_few_neighbours_and_survive_dropouts():
    names, draw = [f"client-{n}" for n in range(28)], random.Random(0)
    graph = secagg.harary(names)
    assert all(len(near) == 21 and all(name in graph[other] for other in near) for name, near in graph.items())
    assert secagg.degree(1000) == 40
    leaves = {name: draw.randrange(4) for name in draw.sample(names, 6)}
    total = summed(names, leaves)
    assert set(total.contributors) == {name for name in names if leaves.get(name, 9) > 2}
    assert np.array_equal(total.vector, plain_sum(total.contributors))


def test_masks_are_uniform_and_new_in_every_round_whatever_the_seed():
    rounds = []
    for _ in range(2):
        torch.manual_seed(0), np.random.seed(0), random.seed(0)
        rounds.append(until_unmasking("abc", {})[2]["a"] - vector_of("a"))
    assert (rounds[0] != rounds[1]).mean() > 0.99
    assert 0.45 < np.unpackbits(rounds[0].view(np.uint8)).mean() < 0.55


def test_a_client_never_helps_to_unmask_one_vector():
    _, clients, _ = until_unmasking("abc", {})
    with pytest.raises(TooFewClients):
        clients["a"].reveal(["a"])
    assert clients["b"].reveal(["a", "b", "c"]).keys() == {"a", "b", "c"}
    with pytest.raises(TooFewClients):  # the second answer would give c's key, after its own mask
        clients["b"].reveal(["a", "b"])
    with pytest.raises(TooFewClients):
        summed("abc", {"b": 2, "c": 2})
    with pytest.raises(TooFewClients, match="shares"):
        summed("abcde", dict.fromkeys("cde", 3))


def test_changed_or_misdirected_shares_are_rejected():
    clients = {name: Client(name) for name in "abc"}
    keys = {name: client.public_keys() for name, client in clients.items()}
    shares = {name: client.share(keys) for name, client in clients.items()}
    for wrong in (shares["b"]["a"][:-1] + bytes([shares["b"]["a"][-1] ^ 1]), shares["b"]["c"], shares["a"]["b"]):
        with pytest.raises(ValueError, match="MAC"):
            clients["a"].mask(vector_of("a"), {"b": wrong, "c": shares["c"]["a"]})


def test_weighted_floats_survive_fixed_point():
    xs, weights = torch.randn(3, 1000, generator=torch.manual_seed(0)).double(), (0.5, 0.3, 0.2)
    xs[:, 0] = 100.0
    total = sum(to_integers(x, 8.0, weight) for x, weight in zip(xs, weights, strict=True))
    expected = torch.tensor(weights).double() @ xs.clamp(-8, 8)
    torch.testing.assert_close(from_integers(total, 8.0), expected, atol=3e-7, rtol=0)


def run(clients, *, faults=(), delay=None):
    """The server's result. Peers run inside an attempt, as in an elastic run, which a failure otherwise aborts."""
    results = {}

    async def take_part(world):
        await world.sleep((delay or {}).get(world.me, 0.0))
        vector = torch.from_numpy(vector_of(world.me).view(np.int32)) if world.me in clients else None
        how = {"numel": NUMEL, "server": PEERS[0], "clients": clients, "within": 1.0}
        try:
            results[world.me] = await secure_sum(world, Tag("update", 3), vector, **how)
        except TooFewClients as error:
            results[world.me] = error

    async def program(world):
        await world.regroup(0)
        try:
            await world.attempt(take_part(world))
        except PeerLost:
            assert faults
        await world.sleep(3.0)  # a late peer still finds the server

    peers = sorted({PEERS[0], *clients})
    Simulation(flat(len(peers), latency=LATENCY_S), faults=faults, open=True, peer_deadline=0.2).run(program)
    assert results.keys() >= {*peers} - {fault.peer for fault in faults}
    return results[PEERS[0]]


def assert_exact(result):
    assert np.array_equal(result[0].numpy().view(np.uint32), plain_sum(result[1]))
    return result[1]


@pytest.mark.parametrize("clients", [PEERS[:3], PEERS[1:4]])
def test_peers_sum_at_a_server_that_may_be_a_client(clients):
    assert assert_exact(run(clients)) == tuple(clients)


@pytest.mark.system
@pytest.mark.parametrize("silent", [False, True])
def test_a_peer_may_crash_at_any_moment(silent):
    contributors = set()
    for at in np.arange(0.5, 14, 1.5) * LATENCY_S:
        delay = dict.fromkeys(PEERS, 5 * LATENCY_S)
        contributors.add(assert_exact(run(PEERS[:3], faults=[Crash(PEERS[1], at + 0.05, silent=silent)], delay=delay)))
    assert contributors == {tuple(PEERS[:3]), (PEERS[0], PEERS[2])}


def test_a_late_peer_is_left_out_and_told_so():
    assert assert_exact(run(PEERS[:3], delay={PEERS[2]: 2.0})) == tuple(PEERS[:2])
    assert isinstance(run(PEERS[:3], delay={PEERS[1]: 2.0, PEERS[2]: 2.0}), TooFewClients)
