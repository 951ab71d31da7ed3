"""Runs a plan: the run folder, worker processes, their training loop, and the real `World` of processes and sockets."""
