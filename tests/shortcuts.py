"""Savings for the tests' processes that change no result."""

import gc
import os
from functools import cache

import typer.main

command_tree = cache(typer.main.get_command)


def install():
    gc.set_threshold(50_000)
    typer.main.get_command = command_tree
    os.fsync = os.fstat  # only a power failure would show the difference
