"""The command line. Commands import their dependencies when they run, so that help is instant."""

import sys

import shoal

if sys.platform == "win32":
    print(f"shoal: {shoal.WINDOWS}", file=sys.stderr)  # noqa: T201
    sys.exit(2)
