"""A peer that does what it is told, a line each: ``python -m peering.at_home a a b c`` is a, and lets a, b and c in.

It prints its address first, then ``met b``, ``lost b: …`` and ``got b 1000`` (how many elements) when that happens.

    seek b ADDRESS   ·   forget b   ·   way b   ·   heard b   ·   send b 1000   ·   close
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import torch

from shoal.core.world import Tag, dense
from shoal.transport import Frame
from shoal.transport.peering.endpoint import Endpoint
from transport.peering.ends import Word, secret


def say(*words: object) -> None:
    sys.stdout.write(" ".join(map(str, words)) + "\n")
    sys.stdout.flush()


async def main(me: str, *names: str) -> None:
    links = Endpoint(me, secret(me), Word(*names))
    await links.start(
        on_frame=lambda peer, frame: say("got", peer, frame.body.tensors[0].numel()),
        on_lost=lambda peer, why: say("lost", f"{peer}:", why),
        on_met=lambda peer: say("met", peer),
    )
    say(links.address)
    while words := (await asyncio.to_thread(sys.stdin.readline)).split():
        rest: list[Any] = words[1:]
        match words[0]:
            case "address":
                say(links.address)
            case "seek":
                links.seek(*rest)
            case "forget":
                links.forget(*rest)
                say("forgot", *rest)
            case "way":
                say("way", links.way(*rest).through)
            case "heard":
                say(links.heard(*rest))
            case "send":
                await links.send(rest[0], Frame(Tag("x"), dense(torch.ones(int(rest[1])))))
            case _:
                break
    await links.close(5.0)
    say("closed")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
