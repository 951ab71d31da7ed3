"""Explicit mixing matrices: one, or a sequence that repeats.

They may be asymmetric. Each must be doubly stochastic, with non-negative entries and a positive diagonal, and together
they must connect all workers; this is checked before the run. With `stochastic-gradient-push` only the columns must
sum to 1, and every worker must have a path to every other.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from shoal.errors import UserError
from shoal.topology._partition import place
from shoal.topology._protocol import Peer
from shoal.topology._underlay import Underlay
from shoal.utils.units import WrongValueError

Matrix = tuple[tuple[float, ...], ...]


class Options(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    steps: tuple[Matrix, ...] = Field(
        default=(),
        description="W(0), W(1), … of a period, each a list of rows; workers are in the order of their names.",
    )
    file: str | None = Field(
        default=None, min_length=1, description="Instead of steps: a JSON file with that list, relative to the job."
    )

    @model_validator(mode="after")
    def _there_are_square_matrices(self) -> Options:
        if bool(self.steps) == (self.file is not None):
            raise WrongValueError("one of steps and file is needed", "write e.g. steps = [[[0.5, 0.5], [0.5, 0.5]]]")
        sizes = {len(row) for w in self.steps for row in w} | {len(w) for w in self.steps}
        if len(sizes) > 1:
            raise WrongValueError(
                "the matrices are not square and of one size", "give every row its n numbers", key="steps"
            )
        return self


class Matrices:
    """W(t) = steps[t mod period]. `shoal.topology.check` validates the matrices.

    Raises:
        UserError: there are more or fewer workers than rows.
    """

    def __init__(self, options: Options) -> None:
        self.steps = options.steps
        support = [[[weight != 0.0 for weight in row] for row in w] for w in self.steps]
        self.fixed = all(kept == support[0] for kept in support)
        self.directed = any(w[i][j] != w[j][i] for w in self.steps for i in range(len(w)) for j in range(i))

    def period(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> int:
        if len(self.steps[0]) != len(peers):
            problem = f"matrices of {len(self.steps[0])} rows, but there are {len(peers)} workers"
            raise UserError(problem, key="mixing.topology.steps", hint="give each worker a row")
        return len(self.steps)

    def takes(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Mapping[Peer, float]:
        row = self.steps[t % self.period(peers, island)][place(peers, me)]
        return {peer: weight for peer, weight in zip(peers, row, strict=True) if weight != 0.0}

    def gives(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Sequence[Peer]:
        w, j = self.steps[t % self.period(peers, island)], place(peers, me)
        return tuple(peer for i, peer in enumerate(peers) if i != j and w[i][j] != 0.0)

    def group(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Sequence[Peer] | None:
        return None


def settle(options: Options, *, base: Path, peers: Sequence[Peer], underlay: Callable[[], Underlay]) -> dict[str, Any]:
    """The same matrices without a file.

    Raises:
        UserError: the file cannot be read, or holds no list of matrices.
    """
    if options.file is not None:
        options = _read(base / options.file)
    return {"name": "matrices", "steps": [[list(row) for row in w] for w in options.steps]}


def _read(path: Path) -> Options:
    hint = "write a list of matrices, each a list of rows of numbers"
    try:
        return Options.model_validate({"steps": json.loads(path.read_text(encoding="utf-8-sig"))})
    except OSError as error:
        raise UserError(f"cannot be read: {error.strerror}", file=str(path), hint=hint) from error
    except (ValidationError, ValueError) as error:
        raise UserError("not a list of square matrices", file=str(path), hint=hint) from error


strategy = Matrices
