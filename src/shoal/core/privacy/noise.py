"""The Gaussian mechanism for one client's update, and the privacy budget that its releases spend.

The guarantee is per client: what it releases is (ε, δ)-indistinguishable from an update of zero, whatever its data.
Who takes part in a round is known to the members, so no amplification by sampling is claimed; a client's ε counts
exactly the rounds in which it took part.

Source: McMahan et al., Learning Differentially Private Recurrent Language Models (ICLR 2018).
"""

from __future__ import annotations

import math
import secrets
from bisect import bisect_left
from collections import Counter
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from shoal.errors import UserError
from shoal.utils.installation import install_command

_PIECE = 1 << 18
_TERMS = 4
"""Samples that are added for one value. A single one takes few of the possible floats, which can reveal the value under
the noise (Holohan and Braghin, Secure Random Sampling in Differential Privacy, 2021)."""


def clipped(update: Tensor, norm: float) -> Tensor:
    """`update` in float64, scaled down to an L2 norm of at most `norm`. One that is not finite becomes zero."""
    update = update.detach().double()
    length = float(update.norm())
    return update * min(1.0, norm / max(length, 1e-300)) if math.isfinite(length) else torch.zeros_like(update)


def gaussian(numel: int, deviation: float) -> Tensor:
    """Float64 Gaussian noise from the operating system's secure generator."""
    noise = torch.empty(numel, dtype=torch.float64)
    for piece in noise.split(_PIECE):
        bits = np.frombuffer(secrets.token_bytes(8 * _TERMS * piece.numel()), np.uint64) >> np.uint64(12)
        uniform = torch.from_numpy((bits + 0.5) / 2.0**52)  # never 0 or 1
        torch.sum(torch.special.ndtri(uniform).view(_TERMS, piece.numel()), 0, out=piece)
    return noise.mul_(deviation / math.sqrt(_TERMS))


def epsilon(releases: Counter[float], delta: float) -> float:
    """The exact ε at `delta` after these numbers of releases, by noise multiplier. Together they equal one release of
    the Gaussian mechanism (Balle and Wang, Improving the Gaussian Mechanism for Differential Privacy, ICML 2018).

    Raises:
        UserError: ``dp-accounting`` is not installed.
    """
    try:
        from dp_accounting.gaussian_mechanism import get_epsilon_gaussian
    except ImportError as error:
        hint = install_command("privacy")
        raise UserError("differential privacy needs dp-accounting", key="mixing.privacy", hint=hint) from error
    precision = sum(count / multiplier**2 for multiplier, count in releases.items())
    return float(get_epsilon_gaussian(precision**-0.5, delta)) if precision else 0.0


class Ledger(Protocol):
    """Durable storage for a client's numbers of releases, by noise multiplier."""

    def read(self) -> Counter[float]: ...

    def write(self, releases: Counter[float]) -> None: ...


class Budget:
    """One client's privacy budget.

    A release is written to `ledger` before it leaves the client, and independently of checkpoints: a run that resumes
    from an earlier step has still spent it.

    Args:
        limit, delta: the ε that is never exceeded, and its δ.
        ledger: None keeps the count in memory, for simulations without a folder.

    Raises:
        UserError: the ledger exists but cannot be read.
    """

    def __init__(self, limit: float, delta: float, ledger: Ledger | None) -> None:
        self.limit, self.delta, self._ledger = limit, delta, ledger
        self._releases = Counter[float]() if ledger is None else ledger.read()

    @property
    def spent(self) -> float:
        return epsilon(self._releases, self.delta)

    def spent_towards_member(self, members: int) -> float:
        """ε in the view of one of the `members` of a secure sum, which knows its own share of the noise."""
        unknown = math.sqrt(1 - 1 / members)
        return epsilon(Counter({unknown * noise: count for noise, count in self._releases.items()}), self.delta)

    def allows(self, multiplier: float) -> bool:
        """Whether another release, with noise of `multiplier` times the clipping norm, stays within the limit."""
        return epsilon(self._releases + Counter([multiplier]), self.delta) <= self.limit

    def releases_left(self, multiplier: float, most: int) -> int:
        """How many more releases the limit allows, up to `most`."""

        def exceeds(count: int) -> bool:
            return epsilon(self._releases + Counter({multiplier: count}), self.delta) > self.limit

        return bisect_left(range(1, most + 1), True, key=exceeds)

    def spend(self, multiplier: float) -> bool:
        """Record a release if the budget allows it, and return whether it does.

        Raises:
            UserError: the ledger cannot be written; nothing may be released then.
        """
        if not self.allows(multiplier):
            return False
        self._releases[multiplier] += 1
        if self._ledger is not None:
            self._ledger.write(self._releases)
        return True
