"""`ProcessWorld`, which implements `shoal.core.world.World` with real processes and sockets, and the parts that it
shares with the simulated world. Worker code never imports this package, since its caller chooses the world.

With a synchronous algorithm, both worlds give bit-identical parameters on one kind of machine with the same number of
threads. Messages are received by source and tag and added in peer order, every random number is derived from a key, and
the ring all-reduce has a fixed order of additions.
"""
