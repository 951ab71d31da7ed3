"""The files in which a member's spent privacy budget outlasts its process."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

from shoal.errors import UserError
from shoal.utils.files import write_whole

FORMAT = 1


class LedgerFiles:
    """A `shoal.core.privacy.noise.Ledger` with a copy at each of `paths`. Any of them may be missing or out of date."""

    def __init__(self, *paths: Path) -> None:
        self._paths = paths

    def read(self) -> Counter[float]:
        """Raises: UserError: a copy exists but cannot be read."""
        releases = Counter[float]()
        for path in self._paths:
            releases |= _read(path)
        return releases

    def write(self, releases: Counter[float]) -> None:
        """Raises: UserError: a copy cannot be written."""
        text = json.dumps({"format": FORMAT, "releases": sorted(releases.items())}) + "\n"
        for path in self._paths:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                write_whole(path, text, durable=True)
            except OSError as error:
                problem = f"the privacy budget cannot be recorded: {error.strerror}"
                raise UserError(problem, file=str(path), hint="make this file writable, and resume") from error


def _read(path: Path) -> Counter[float]:
    try:
        stored = json.loads(path.read_bytes())
        if stored["format"] != FORMAT or any(count < 1 or multiplier <= 0 for multiplier, count in stored["releases"]):
            raise ValueError("another format")
        return Counter({float(multiplier): int(count) for multiplier, count in stored["releases"]})
    except FileNotFoundError:
        return Counter()
    except (OSError, ValueError, TypeError, LookupError) as error:
        hint = "restore it; without it, the budget that was spent is unknown"
        raise UserError("the record of the privacy budget cannot be read", file=str(path), hint=hint) from error
