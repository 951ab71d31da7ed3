"""Forks the launchers of the Python API, which then need not import torch again."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import partial
from types import SimpleNamespace

import forks


def forking(start_server):
    """A stand-in for the module `subprocess`. `start_server` returns a new `ForkServer`."""
    return SimpleNamespace(**vars(subprocess) | {"Popen": partial(_Launcher, start_server)})


class _Launcher:
    def __init__(self, start_server, command, *, env, **_):
        with start_server() as server:
            errors, childs_errors = os.pipe()
            words = [sys.executable, "-m", forks.__name__, os.getcwd(), *command[1:]]
            self._process = server.fork(words, environment=env, stderr=childs_errors)
        os.close(childs_errors)
        self.stderr = os.fdopen(errors, "rb", buffering=0)

    def __getattr__(self, name):
        return getattr(self._process, name)
