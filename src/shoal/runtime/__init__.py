"""Runs a plan: the worker's training loop, the real `World` of processes and sockets, and the launcher."""
