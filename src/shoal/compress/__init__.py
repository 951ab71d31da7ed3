"""Codecs that compress the tensors sent between devices. What is sent, and to whom, is decided in `shoal.mixing` and
`shoal.runtime.step`.

A codec is a stateless pair of functions from a tensor to a `Packet` and back. Each public module is one codec, listed
by ``shoal list compress``; ``strategy(options)`` constructs it, and `parse` reconstructs it from its name. Error
feedback belongs to a `Stream` or to the synchronisation algorithm. A policy chooses each link's codec: the same for all
(`uniform`), or by link speed (`adaptive_top_k`), which `Reestimate` tracks during the run.

On a CPU, large tensors go through fused kernels. `encode_with_error` and `decode_into` add error feedback and
accumulation to the same pass over memory.

For every codec: a tensor that would not shrink is sent uncompressed; finite input decodes to finite output, and
non-finite input to non-finite output; a malformed packet is rejected.
"""

from shoal.compress._fused import decode_into, encode_with_error
from shoal.compress._name import parse
from shoal.compress._policy import Link, Policy, Reestimate, adaptive_top_k, by_slowness, uniform, values_of
from shoal.compress._protocol import Codec, Packet
from shoal.compress._stream import Stream
from shoal.compress.top_k import Values

__all__ = [
    "Codec",
    "Link",
    "Packet",
    "Policy",
    "Reestimate",
    "Stream",
    "Values",
    "adaptive_top_k",
    "by_slowness",
    "decode_into",
    "encode_with_error",
    "parse",
    "uniform",
    "values_of",
]
