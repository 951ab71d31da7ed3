"""Runs the same workers without the machines: in virtual time, or behind emulated links on one machine. It has no copy
of the workers' logic, only the worlds that they run in."""
