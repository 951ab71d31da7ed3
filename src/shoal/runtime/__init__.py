"""The worker, with its run loop and its step. It reaches time and other peers only through a `World`, so processes and
sockets are in `shoal.processes` and `shoal.worlds`."""
