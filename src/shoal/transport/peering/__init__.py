"""Encrypted, key-authenticated connections between peers that join and leave, with NAT traversal. Who is in the run is
decided in `shoal.worlds.membership`.

A peer is identified by its public key. `Links` maintains the connections and carries the frames of `shoal.transport`;
a `Door` is the admission control that every connection passes before its first frame.
"""

from shoal.transport.peering._protocol import Admitted, Door, Links, OnMet, Refused, Way

__all__ = ["Admitted", "Door", "Links", "OnMet", "Refused", "Way"]
