"""Encodes activations and their gradients for the link between two stages, and validates them on arrival.

The sender chooses the codec and names it in the message, so it may change at any time. Tensors without gradients (IDs,
masks) are never compressed, and per-step tensors (parameters) only in evaluations.

A sparsified activation has a gradient only at the elements that were sent, since the receiver saw zeros elsewhere. Its
gradient therefore returns at those elements, without indices (`MASKED`). A separate top-k of the gradient
propagates derivatives of values that were never used, so it is only an option.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Generator, Tensor

from shoal import compress
from shoal.compress import Codec, Packet
from shoal.compress._noise import encode_gradient
from shoal.compress.none import is_dense
from shoal.compress.rotated import Rotated
from shoal.compress.standardised import Standardised
from shoal.compress.top_k import TopK
from shoal.core import encoded
from shoal.core.graph import OpGraph
from shoal.core.graph.opgraph import ITEM_BYTES
from shoal.core.plan import Edge, Route
from shoal.core.world import Collective, Message, Payload, Peer, World, dense, only_bytes
from shoal.errors import BadMessage

DENSE = "dense"
MASKED = "masked/"
"""`MASKED` is followed by the codec of the vector that holds these elements."""
SHAPED = "shaped/"
"""Precedes the codec of a message that states its tensor's shape: ``"shaped/2x17x576/int8/256"``."""
_SHAPE = re.compile(r"(?:[0-9]{1,10}(?:x[0-9]{1,10}){0,7})?")
_MAX_NUMEL = 1 << 31
_MAX_NUMEL_PER_BYTE = 1 << 12
"""A stated shape decides what the receiver allocates, so a short message may not claim a huge one."""


@dataclass(frozen=True, slots=True)
class Mask:
    """Of a sparse value: the ascending indices of the elements that were sent, and how they were encoded."""

    index: Tensor
    values: Codec


class Wire:
    """The encoder and decoder of one peer's pipeline messages.

    Args:
        codecs: peer → codec of outgoing messages.
        incoming: peer → planned codec of incoming messages, for timing mode.
        masks: the gradient of a sparse activation returns at its elements; otherwise it is encoded like any tensor.
        per_token: top-k selects within each token; otherwise over the whole tensor.
        parameters: the codec of tied parameters, for the peers in `codecs`.
        checks_gradients: a gradient gets more bits than its link's codec has, if that would swamp it with noise.
    """

    def __init__(
        self,
        world: World,
        codecs: Mapping[Peer, Codec],
        incoming: Mapping[Peer, Codec],
        *,
        masks: bool = True,
        per_token: bool = False,
        parameters: Codec | None = None,
        checks_gradients: bool = False,
    ) -> None:
        self._checks_gradients = checks_gradients
        self._parameters = parameters
        self._masks = masks
        self._per_token = per_token
        self._world = world
        self.codecs = dict(codecs)
        self._incoming = dict(incoming)

    def codec(self, to: Peer, edge: Edge) -> Codec | None:
        """None: dense."""
        if edge.per_step:
            return self._parameters if to in self.codecs else None
        return self.codecs.get(to) if edge.coded else None

    def pack(
        self, value: Tensor, to: Peer, edge: Edge, generator: Callable[[], Generator], *, with_shape: bool = False
    ) -> tuple[Payload, Mask | None]:
        """The message, and which elements it carries; None: all. Call it inside a computation.

        Args:
            with_shape: a compressed message states the tensor's shape, for a receiver that does not know it.
        """
        codec = self.codec(to, edge)
        if codec is None or not value.is_floating_point() or is_dense(codec):
            return dense(value.contiguous()), None
        # Some operators compute in another precision under autocast; what is decoded has the planned one.
        planned = getattr(torch, edge.dtype)
        if codec.lossless and value.dtype != planned:
            return dense(value.contiguous()), None
        value = value.to(planned)
        name = f"{SHAPED}{'x'.join(map(str, value.shape))}/{codec.name}" if with_shape else codec.name
        if not isinstance(codec, TopK):
            body = replace(encoded.encode(codec, value, generator()), codec=name)
            refused = codec.lossless and with_shape and value.numel() > _most_elements(body.nbytes)
            return dense(value.contiguous()) if refused else body, None
        packet, index = codec.encode_sparse(value, per_token=self._per_token)
        return Payload(packet.parts, packet.nbytes, name), None if index is None else Mask(index, codec.values)

    def size(self, to: Peer, edge: Edge, samples: int) -> Payload:
        """What `pack` would cost, for timing mode."""
        return only_bytes(edge.nbytes(samples, self.codecs.get(to)))

    def pack_gradient(
        self, gradient: Tensor, to: Peer, edge: Edge, mask: Mask | None, generator: Callable[[], Generator]
    ) -> Payload:
        """Encode the gradient of an activation from `to`, at the elements of `mask` if given. In a computation."""
        codec = self.codec(to, edge)
        if self._checks_gradients and isinstance(codec, Rotated | Standardised):
            return _checked_gradient(gradient.to(getattr(torch, edge.dtype)), codec)
        if mask is None or not self._masks:
            return self.pack(gradient, to, edge, generator)[0]
        body = encoded.encode(
            mask.values, gradient.reshape(-1).index_select(0, mask.index).to(getattr(torch, edge.dtype))
        )
        return replace(body, codec=MASKED + body.codec)

    def gradient_size(self, to: Peer, edge: Edge, samples: int) -> Payload:
        """What `pack_gradient` would cost, for timing mode."""
        codec = self._incoming.get(to)
        numel = edge.numel(samples)
        item = ITEM_BYTES[edge.dtype]
        k = codec.sent(numel, getattr(torch, edge.dtype)) if isinstance(codec, TopK) else numel
        if edge.per_step or not self._masks or not isinstance(codec, TopK) or k == numel:
            return self.size(to, edge, samples)
        return only_bytes(codec.values.nbytes(k, item))

    def unpack(
        self, message: Message, shape: tuple[int, ...] | None, edge: Edge, mask: Mask | None = None
    ) -> tuple[Tensor, Mask | None]:
        """Decode a message onto this device, with the mask of its elements (None: all). Call it inside a computation.

        Args:
            shape: None: any shape that the message itself states.
            mask: for a gradient, the elements of the activation that were sent.

        Raises:
            BadMessage: it has another shape or kind than the plan says, or cannot be decoded.
        """
        body = message.body
        dtype = getattr(torch, edge.dtype)
        device = self._world.device
        if body.codec == DENSE:
            tensor = body.tensors[0] if len(body.tensors) == 1 else None
            if tensor is None or shape not in (None, tuple(tensor.shape)) or not _same_kind(tensor, dtype):
                expected = edge.dtype if shape is None else f"{shape} {edge.dtype}"
                raise self._bad(message, edge, f"got {_describe(tensor)}, expected {expected}")
            return tensor.to(device), None
        packet = Packet(tuple(part.to(device) for part in body.tensors))
        try:
            name, shape = _codec_and_shape(body.codec, packet, shape)
            if name.startswith(MASKED):
                if mask is None:
                    raise ValueError("a masked gradient for a tensor that was sent in full")
                like = torch.empty(mask.index.numel(), dtype=dtype, device=device)
                part = compress.parse(name.removeprefix(MASKED)).decode(packet, like)
                return part.new_zeros(math.prod(shape)).index_copy_(0, mask.index, part).view(shape), mask
            codec = compress.parse(name)
            like = torch.empty(shape, dtype=dtype, device=device)
            if not isinstance(codec, TopK):
                return codec.decode(packet, like), None
            value, index = codec.decode_sparse(packet, like)
        except ValueError as error:
            raise self._bad(message, edge, str(error)) from error
        return value, None if index is None else Mask(index, codec.values)

    def _bad(self, message: Message, edge: Edge, why: str) -> BadMessage:
        return BadMessage(message.source, message.tag.step, f"{message.tag.kind} of {edge.value}: {why}")


def _checked_gradient(gradient: Tensor, planned: Codec) -> Payload:
    if (found := encode_gradient(gradient, planned)) is None:
        return dense(gradient.contiguous())
    codec, packet = found
    return Payload(packet.parts, packet.nbytes, codec.name)


def _codec_and_shape(name: str, packet: Packet, expected: tuple[int, ...] | None) -> tuple[str, tuple[int, ...]]:
    """The codec's own name and the shape of the tensor, for a message whose codec field is `name`.

    Raises:
        ValueError: the shape is missing, malformed, not the expected one, or too large for the packet.
    """
    if not name.startswith(SHAPED):
        if expected is None:
            raise ValueError("a compressed tensor without its shape")
        return name, expected
    text, _, name = name.removeprefix(SHAPED).partition("/")
    if not _SHAPE.fullmatch(text):
        raise ValueError(f"{text[:40]!r} is not a shape")
    shape = tuple(int(size) for size in text.split("x") if size)
    if expected not in (None, shape):
        raise ValueError(f"got shape {shape}, expected {expected}")
    if expected is None and math.prod(max(1, size) for size in shape) > _most_elements(packet.nbytes):
        raise ValueError(f"shape {shape} is too large for a message of {packet.nbytes} bytes")
    return name, shape


def _most_elements(nbytes: int) -> int:
    """The largest tensor that a receiver accepts from a packet of `nbytes` that states its own shape."""
    return min(_MAX_NUMEL, max(1 << 20, _MAX_NUMEL_PER_BYTE * nbytes))


def _same_kind(tensor: Tensor, expected: torch.dtype) -> bool:
    """Under autocast a float32 value may be computed, and come, as bfloat16."""
    return tensor.dtype == expected or (tensor.is_floating_point() and expected.is_floating_point)


def _describe(tensor: Tensor | None) -> str:
    return "no single tensor" if tensor is None else f"{tuple(tensor.shape)} {tensor.dtype}"


class TeamCollectives:
    """The collectives of a route's tensor-parallel groups, none of whose links may be compressed.

    A group's leader broadcasts the input of each region, and the others' partial outputs are reduced to it. In the
    backward pass the output's gradient is broadcast, and the input's gradients are reduced. With two members, each of
    these is a single transfer.

    Args:
        graph: the split graph; None finds none.
    """

    def __init__(self, route: Route, graph: OpGraph | None) -> None:
        self._segments = route.segments
        self._values: dict[tuple[str, Peer], Collective] = {}  # by activation and receiver
        self._gradients: dict[tuple[str, int], Collective] = {}  # by activation and the stage that read it
        if graph is None or not graph.splits:
            return
        edges = {edge.value: edge for edge in route.edges if not edge.per_step}
        for edge in edges.values():
            self._note_input(edge)
        for op in graph.ops:
            if op.target == "sum":
                self._note_outputs(op.name, [edges[part] for part in op.inputs if part in edges])

    def value(self, body: Payload, edge: Edge, m: int, to: Peer) -> Payload:
        """`body`, the activation `edge` of micro-batch `m` for `to`, with its collective if it has one."""
        return _marked(body, self._values.get((edge.value, to)), m)

    def gradient(self, body: Payload, edge: Edge, m: int, reader: int) -> Payload:
        """Like `value`, for the gradient that the stage `reader` returns."""
        return _marked(body, self._gradients.get((edge.value, reader)), m)

    def _note_input(self, edge: Edge) -> None:
        readers = [k for k in edge.targets if self._are_partners(edge.source, k)]
        if peers := self._distinct_devices(readers):
            broadcast = Collective("broadcast", (edge.value,), peers)
            reduction = Collective("reduce", (edge.value,), peers)
            self._values |= {(edge.value, peer): broadcast for peer in peers}
            self._gradients |= {(edge.value, k): reduction for k in readers}

    def _note_outputs(self, join: str, parts: Sequence[Edge]) -> None:
        parts = [edge for edge in parts if len(edge.targets) == 1 and self._are_partners(edge.source, edge.targets[0])]
        if peers := self._distinct_devices([edge.source for edge in parts]):
            broadcast = Collective("broadcast", (join,), peers)
            reduction = Collective("reduce", (join,), peers)
            (reader,) = parts[0].targets
            self._values |= {(edge.value, self._segments[reader].device): reduction for edge in parts}
            if all(edge.gradient for edge in parts):
                self._gradients |= {(edge.value, reader): broadcast for edge in parts}

    def _are_partners(self, stage: int, other: int) -> bool:
        """Whether two stages are on different devices of one group."""
        a = self._segments[stage]
        b = self._segments[other]
        return a.team is not None and a.team == b.team and a.device != b.device

    def _distinct_devices(self, stages: Sequence[int]) -> tuple[Peer, ...]:
        """The sorted devices of `stages` if there are several and each has exactly one; otherwise none."""
        devices = tuple(sorted({self._segments[k].device for k in stages}))
        return devices if len(devices) == len(stages) > 1 else ()


def _marked(body: Payload, collective: Collective | None, m: int) -> Payload:
    return body if collective is None else replace(body, collective=replace(collective, key=(m, *collective.key)))
