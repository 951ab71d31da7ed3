"""Point-to-point transports: they carry frames (a small header and raw tensor bytes) between named peers. Matching
messages to the receives that wait for them belongs to `shoal.worlds`.

A transport reports arriving frames and lost peers, and knows nothing about training. Each implementation is one file,
listed by ``shoal list transport``. Tensors are in host memory; `shoal.transport.staging` copies from and to a GPU.
"""

from shoal.transport._protocol import URGENT, Hello, Meeting, OnFrame, OnLost, Transport, refusal
from shoal.transport.frame import LIMITS, Frame, Limits, Malformed

__all__ = [
    "LIMITS",
    "URGENT",
    "Frame",
    "Hello",
    "Limits",
    "Malformed",
    "Meeting",
    "OnFrame",
    "OnLost",
    "Transport",
    "refusal",
]
