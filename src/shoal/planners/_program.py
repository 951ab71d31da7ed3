"""A builder for mixed-integer linear programs, solved by HiGHS."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from shoal.errors import UserError

Terms = list[tuple[int, float]]
"""(variable, coefficient) pairs."""

NODES = 5_000
"""The branch-and-bound node limit. A time limit would make plans differ between hosts."""


GAP = 1e-4
"""The accepted relative optimality gap."""


@dataclass(slots=True)
class Program:
    """Minimise ``cost · x`` for 0 <= x <= `most`, integer where `whole`, with ``low <= row · x <= high`` per row."""

    cost: list[float] = field(default_factory=list)
    most: list[float] = field(default_factory=list)
    whole: list[bool] = field(default_factory=list)
    rows: list[dict[int, float]] = field(default_factory=list)
    bounds: list[tuple[float, float]] = field(default_factory=list)

    def variable(self, cost: float = 0.0, *, most: float = math.inf, whole: bool = False) -> int:
        """Add a variable and return its index."""
        self.cost.append(cost)
        self.most.append(most)
        self.whole.append(whole)
        return len(self.cost) - 1

    def row(self, terms: Sequence[tuple[int, float]], low: float, high: float = math.inf) -> None:
        """Add a constraint. Coefficients of a repeated variable are summed."""
        row: dict[int, float] = defaultdict(float)
        for at, factor in terms:
            row[at] += factor
        self.rows.append(row)
        self.bounds.append((low, high))

    def solve(self) -> tuple[np.ndarray, float] | None:
        """The best solution found and a lower bound on the cost; None if none was found.

        Raises:
            UserError: scipy is not installed.
        """
        try:
            from scipy import optimize, sparse
        except ImportError as error:
            hint = "pip install 'shoal[exact]', or take another planner"
            raise UserError("this planner needs scipy", key="plan.name", hint=hint) from error
        entries = [(n, at, factor) for n, row in enumerate(self.rows) for at, factor in row.items()]
        lines, columns, factors = zip(*entries, strict=True)
        matrix = sparse.csr_array((factors, (lines, columns)), shape=(len(self.rows), len(self.cost)))
        low, high = np.array(self.bounds).T
        found = optimize.milp(
            self.cost,
            integrality=np.array(self.whole, dtype=int),
            bounds=optimize.Bounds(0.0, np.array(self.most)),  # type: ignore[arg-type]
            constraints=optimize.LinearConstraint(matrix, low, high),
            options={"node_limit": NODES, "mip_rel_gap": GAP},
        )
        return None if found.x is None else (found.x, float(found.mip_dual_bound))
