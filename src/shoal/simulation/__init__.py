"""Runs the same workers without the machines: in virtual time, or behind emulated links on one machine."""
