"""Where a host's loans are recorded. A launcher looks there before it has loaded torch."""

from __future__ import annotations

from pathlib import Path

from shoal.utils import system


def loans_folder() -> Path:
    """It exists once this user has typed `shoal borrow`."""
    return system.user_folder("state") / "borrowing"
