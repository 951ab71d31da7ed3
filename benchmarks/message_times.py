"""Message times for CPU tensors, and the engine's native all-reduce against a ring built from messages.

    python benchmarks/message_times.py

Two processes on loopback: round trips of 64 bytes, 4 MB one way, 4 MB both ways at once, and the CPU time of a small
all-reduce message; then a 4 MB ring all-reduce from messages, interleaved with the engine's own. Prints medians over
repetitions, and the median ratio of adjacent repetitions. About two minutes.
"""

from __future__ import annotations

import multiprocessing
import statistics
from collections.abc import Callable
from time import process_time
from typing import Any

import torch

from shoal.core.world import Tag, World, dense
from shoal.worlds.process import run_process
from shoal.worlds.rendezvous import Coordinator, keep_store

NAMES = ("a", "b")
BIG = 1_000_000  # float32: 4 MB
REPEATS = 5


async def round_trip(world: World, rounds: int = 300) -> float:
    """Seconds per round trip of 64 bytes."""
    other, x = NAMES[world.me == "a"], torch.zeros(16)
    began = world.now()
    for t in range(rounds):
        if world.me == "a":
            await world.send(other, Tag("ping", t), dense(x))
            await world.recv(Tag("pong", t), source=other)
        else:
            await world.recv(Tag("ping", t), source=other)
            await world.send(other, Tag("pong", t), dense(x))
    return (world.now() - began) / rounds


async def one_way(world: World, rounds: int = 60) -> float:
    """Seconds per 4 MB from a to b."""
    other, x = NAMES[world.me == "a"], torch.zeros(BIG)
    began = world.now()
    for t in range(rounds):
        if world.me == "a":
            await world.send(other, Tag("big", t), dense(x))
        else:
            await world.recv(Tag("big", t), source=other)
    await _meet(world)
    return (world.now() - began) / rounds


async def both_ways(world: World, rounds: int = 60) -> float:
    """Seconds per 4 MB in each direction at once."""
    other, x = NAMES[world.me == "a"], torch.zeros(BIG)
    began = world.now()
    for t in range(rounds):
        sending = world.spawn(world.send(other, Tag("big", t), dense(x)), "send")
        await world.recv(Tag("big", t), source=other)
        await sending
    return (world.now() - began) / rounds


async def all_reduce(world: World, rounds: int = 60) -> float:
    """Seconds per sum of 4 MB."""
    x = torch.ones(BIG)
    await world.collective("sum", x, world.peers, Tag("warm"))
    began = world.now()
    for t in range(rounds):
        await world.collective("sum", x, world.peers, Tag("sum", t))
    return (world.now() - began) / rounds


async def handling(world: World, rounds: int = 40, together: int = 25) -> float:
    """CPU seconds per message, with many small all-reduces in flight."""
    vectors = [torch.ones(64) for _ in range(together)]
    began = process_time()
    for t in range(rounds):
        sums = [
            world.spawn(world.collective("sum", x, world.peers, Tag("sum", t, (k,))), "sum")
            for k, x in enumerate(vectors)
        ]
        for each in sums:
            await each
    return (process_time() - began) / (rounds * together)


async def _meet(world: World) -> None:
    other = NAMES[world.me == "a"]
    sending = world.spawn(world.send(other, Tag("meet"), dense(torch.zeros(1))), "meet")
    await world.recv(Tag("meet"), source=other)
    await sending


def _be(
    me: str, program: Callable[[World], Any], coordinator: Coordinator, settings: dict[str, Any], pipe: Any
) -> None:
    torch.set_num_threads(1)
    took = run_process(program, me=me, peers=NAMES, coordinator=coordinator, **settings)
    if pipe is not None:
        pipe.send(took)


def measure(program: Callable[[World], Any], **settings: Any) -> Any:
    """Run the program in two fresh processes, and return its result at peer a."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    with keep_store() as coordinator:
        ends = {"a": theirs, "b": None}
        peers = [
            context.Process(target=_be, args=(me, program, coordinator, settings, end)) for me, end in ends.items()
        ]
        for peer in peers:
            peer.start()
        result = ours.recv()
        for peer in peers:
            peer.join()
    return result


def main() -> None:
    print(f"Milliseconds; medians of {REPEATS}")
    for name, program in (("round trip, 64 B", round_trip), ("4 MB one way", one_way), ("4 MB both ways", both_ways)):
        print(f"  {name:18} {1e3 * statistics.median(measure(program) for _ in range(REPEATS)):9.3f}", flush=True)
    print(f"  a small message, CPU time       {1e3 * measure(handling):.3f}", flush=True)
    pairs = [[measure(all_reduce, collective=how) for how in ("ring", "engine")] for _ in range(REPEATS)]
    ring, engine = (1e3 * statistics.median(values) for values in zip(*pairs, strict=True))
    ratio = statistics.median(one / other for one, other in pairs)
    print(f"  sum of 4 MB: ring {ring:.3f}, engine {engine:.3f}, ratio {ratio:.2f}", flush=True)


if __name__ == "__main__":
    main()
