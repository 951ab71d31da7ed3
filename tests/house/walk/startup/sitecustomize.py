"""Makes the relay at ``STAND_IN_RELAY`` the only public one, in every Python process that has this folder on its path.

The commands then need no wrapper. Shoal is patched only once it imports its engine, since a training command sets up
the allocator and the fork server before its other imports.
"""

import os
import runpy
import sys
from importlib.machinery import PathFinder
from pathlib import Path

ENGINE = "shoal.transport.peering.engine"
STAND_IN = Path(__file__).parents[3] / "iroh_relay.py"


class EngineFinder:
    @staticmethod
    def find_spec(name, path, target=None):
        if name != ENGINE:
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            runpy.run_path(str(STAND_IN))["make_public"](os.environ["STAND_IN_RELAY"])

        spec.loader.exec_module = execute_and_patch
        return spec


sys.meta_path.insert(0, EngineFinder)
