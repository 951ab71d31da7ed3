"""Launching a run: prepare its folder, start its worker processes, supervise them and clean up.

The package re-exports nothing, because the command line needs some of its modules before torch is loaded.
"""
