"""Numbers the versions of a member's private held-out data, so that only losses on the same data are compared.

The digests stay in the member's run folder. Other members learn only the number.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from pathlib import Path

import torch

from shoal.data import Dataset
from shoal.utils.files import write_whole

COMPARED = 128
"""The first samples, which stand for the data."""


def revision_of(held_out: Dataset, file: Path) -> int:
    """The position of `held_out` among the versions that `file` lists. A new one is added."""
    digest = _digest(held_out)
    digests: list[str] = []
    with suppress(OSError, ValueError):
        digests = file.read_text(encoding="ascii").split()
    if digest not in digests:
        digests.append(digest)
        with suppress(OSError):  # a full disk must not fail an evaluation
            file.parent.mkdir(exist_ok=True)
            write_whole(file, "".join(f"{each}\n" for each in digests))
    return digests.index(digest)


def _digest(dataset: Dataset) -> str:
    result = hashlib.sha256()
    for sample in range(min(len(dataset), COMPARED)):
        for tensor in dataset.batch([sample]):
            result.update(tensor.to_dense().contiguous().view(-1).view(torch.uint8).numpy().tobytes())
    return result.hexdigest()
