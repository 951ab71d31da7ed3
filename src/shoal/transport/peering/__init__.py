"""Connections between peers that come and go, through home routers too: encrypted, and authenticated by keys.

A peer is a key. `Links` keep connections to those that are sought and move the frames of `shoal.transport` over them;
a `Door` says who may come in at all, before any frame passes.
"""

from shoal.transport.peering._protocol import Admitted, Door, Links, OnMet, Refused, Way

__all__ = ["Admitted", "Door", "Links", "OnMet", "Refused", "Way"]
