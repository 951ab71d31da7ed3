"""Savings for the tests' processes that change no result."""

import gc
import os
from functools import cache

import torch.fx.config
import typer.main

command_tree = cache(typer.main.get_command)


def install():
    gc.set_threshold(100_000, 20, 100)
    typer.main.get_command = command_tree
    os.fsync = os.fstat  # only a power failure would show the difference
    torch.fx.config.do_not_emit_stack_traces = True  # Shoal does not read them
