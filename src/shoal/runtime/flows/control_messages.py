"""Short words between peers, which arrive in timing mode, too.

Tensors have no values there, so a word travels where a message names its encoding. It costs no bytes in either mode:
what the protocol says is small beside what it is about.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from shoal.core.decisions import letter, read
from shoal.core.world import Message, Payload, World


def said(world: World, word: Mapping[str, Any]) -> Payload:
    """`word`, which JSON can hold, on its way."""
    return letter(word, counted=False) if world.numeric else Payload((), 0, json.dumps(word))


def heard(message: Message) -> dict[str, Any]:
    """What `said` was given; tuples are lists, and keys texts.

    Raises:
        BadMessage: the message holds anything else.
    """
    return read(message, dict[str, Any]()) if message.body.tensors else json.loads(message.body.codec)
