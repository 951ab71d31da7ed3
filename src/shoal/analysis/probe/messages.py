"""Control messages of a survey: a small JSON object in the tag of an empty message.

Tags are delivered in every world. Tensors have no values in a timing-only simulation, which surveys a thousand devices
in seconds.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from shoal.core.world import Message, Payload, Peer, Tag, World
from shoal.errors import BadMessage

EMPTY = Payload((), 0)


async def tell(world: World, to: Peer, kind: str, number: int, what: Mapping[str, Any], body: Payload = EMPTY) -> None:
    """Send the object `what` to a peer, tagged with `kind` and `number`."""
    await world.send(to, Tag(kind, number, (json.dumps(what),)), body)


async def hear(world: World, source: Peer, kind: str, number: int, *, within: float) -> dict[str, Any]:
    """Receive the object that `source` sent with this kind and number.

    Raises:
        Late: nothing arrived within `within` seconds.
        BadMessage: the message is not a JSON object.
    """

    def meant(message: Message) -> bool:
        return message.source == source and message.tag.step == number

    message = await world.recv_any(kind, match=meant, within=within)
    try:
        (text,) = message.tag.part
        what = json.loads(text) if isinstance(text, str) else None
    except ValueError:
        what = None
    if not isinstance(what, dict):
        raise BadMessage(source, number, f"{kind}: not readable")
    return what
