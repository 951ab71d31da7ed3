"""As `streams`, but without encryption: whoever can reach the network can read and change the traffic."""

from __future__ import annotations

from shoal.transport.streams import Streams


class PlainTcp(Streams):
    """One peer's TCP connections, in clear even between machines."""

    encrypts = False


strategy = PlainTcp
