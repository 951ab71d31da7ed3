"""Small JSON control messages that also work in timing mode.

Tensors have no values in that mode, so the message travels in the payload's codec field. It counts as zero bytes in
both modes, since it is small compared with the activations.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from shoal.core.decisions import read, to_payload
from shoal.core.world import Message, Payload, World


def said(world: World, fields: Mapping[str, Any]) -> Payload:
    """Encode the JSON-compatible `fields` as a payload."""
    return to_payload(fields, counted=False) if world.numeric else Payload((), 0, json.dumps(fields))


def heard(message: Message) -> dict[str, Any]:
    """Decode a payload of `said`. Tuples become lists, and keys strings.

    Raises:
        BadMessage: the message holds anything else.
    """
    return read(message, dict[str, Any]()) if message.body.tensors else json.loads(message.body.codec)
