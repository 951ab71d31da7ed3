"""The protocol that moves tensors by name: contents, latency, flow control and malformed messages."""

from __future__ import annotations

from collections.abc import Mapping

import pytest
import torch

from shoal.core.state.packing import Packed, pack
from shoal.core.state.transfer import State
from shoal.core.world import Payload, Peer, Tag, World
from shoal.errors import BadMessage
from shoal.runtime.step import state_transfer
from shoal.runtime.step.state_transfer import Move, no_install, no_source, transfer
from shoal.simulation.virtual.faults import Delay
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat

A, B, C = flat(3).peers
TAG = Tag("state", 4)


def values(peer: Peer, name: str) -> torch.Tensor:
    """Of 0 to 30 kB, and different for each peer."""
    return torch.arange(2500 * int(name)) * 0.5 + int(peer[1:])


@pytest.mark.parametrize("seed", range(3))
def test_crossing_moves_arrive_whole_and_in_order(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(state_transfer, "WINDOW_BYTES", 8192)
    senders = dict.fromkeys((A, B, C), 1 / 3)
    moves = [Move(to=peer, senders=senders, names=(name,)) for peer in (A, B) for name in "3012"]

    async def program(world: World) -> str:
        installed: list[str] = []

        def source(move: Move) -> Packed:
            return pack({name: values(world.me, name) for name in move.names})

        def install(move: Move, states: Mapping[Peer, State]) -> None:
            (name,) = move.names
            expected = {peer: {name: values(peer, name)} for peer in senders if peer != world.me}
            torch.testing.assert_close(states, expected, rtol=0, atol=0)
            installed.append(name)

        await transfer(world, moves, source, install, tag=TAG)
        return "".join(installed)

    simulation = Simulation(flat(3, latency=0.01), faults=[Delay(0.05, seed)], network_seed=seed, fuzz=True)
    assert simulation.run(program) == {A: "3012", B: "3012", C: ""}


@pytest.mark.parametrize("numeric", [True, False], ids=["numeric", "timing"])
def test_many_small_moves_take_one_round_trip(numeric: bool) -> None:
    moves = [Move(to=A, senders={B: 1.0}, nbytes=4000)] * 200

    async def program(world: World) -> float:
        state = pack({"x": torch.zeros(1000)})
        await transfer(world, moves, lambda move: state, lambda move, states: None, tag=TAG, watchers=world.peers)
        return world.now()

    ends = Simulation(flat(3, latency=0.02, bandwidth=1e7), numeric=numeric).run(program)
    assert ends == pytest.approx({A: 0.1, B: 0.12, C: 0.12}, abs=0.005)


def test_a_sender_stays_within_one_window_of_a_late_receiver(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_transfer, "WINDOW_BYTES", 1 << 16)
    monkeypatch.setattr(state_transfer, "MAX_PIECE_BYTES", 1 << 13)
    state = pack({"x": torch.zeros(1 << 18)})

    async def program(world: World) -> tuple[int, int]:
        await world.sleep(10.0 if world.me == A else 0.0)
        early_bytes = world.received_bytes
        await transfer(world, [Move(to=A, senders={B: 1.0})], lambda move: state, lambda move, states: None, tag=TAG)
        return early_bytes, world.received_bytes

    early_bytes, all_bytes = Simulation(flat(2)).run(program)[A]
    assert 1 << 16 <= early_bytes < (1 << 16) + (1 << 13)
    assert all_bytes == state.nbytes


BYTES = torch.zeros(16, dtype=torch.uint8)


@pytest.mark.parametrize(
    "pieces",
    [
        [Payload((BYTES,), 16, "0")],
        [Payload((BYTES,), 16, "dense")],
        [Payload((BYTES,), 16, "-16")],
        [Payload((BYTES,), 16, str(10**30))],
        [Payload((), 16, "0")],
        [Payload((BYTES,), 8, "0")],
        [Payload((BYTES,), 16, "16"), Payload((BYTES,), 16, "16")],
    ],
    ids=["no state", "no size", "negative size", "huge size", "no tensor", "other length", "growing"],
)
def test_a_malformed_piece_is_blamed_on_its_sender(pieces: list[Payload]) -> None:
    async def program(world: World) -> None:
        if world.me == A:
            await transfer(world, [Move(to=A, senders={B: 1.0})], no_source, no_install, tag=TAG)
        for piece in pieces:
            await world.send(A, TAG, piece)

    with pytest.raises(BadMessage, match=f"peer '{B}' at step 4: state"):
        Simulation(flat(2)).run(program)
