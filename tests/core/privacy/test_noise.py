"""The Gaussian mechanism and the privacy budget."""

import math
from collections import Counter

import pytest
import torch

from shoal.core.privacy.noise import Budget, clipped, epsilon, gaussian
from shoal.errors import UserError
from shoal.runtime.hooks.ledger import LedgerFiles


def test_updates_are_clipped_to_the_norm():
    assert clipped(torch.tensor([3.0, 4.0]), 1.0).tolist() == pytest.approx([0.6, 0.8])
    assert clipped(torch.tensor([3.0, 4.0]), 9.0).tolist() == [3.0, 4.0]
    assert not clipped(torch.tensor([0.0, 0.0]), 1.0).any() and not clipped(torch.tensor([math.nan, 1.0]), 1.0).any()


def test_noise_is_gaussian_and_ignores_the_seed():
    draws = []
    for _ in range(2):
        torch.manual_seed(0)
        draws.append(gaussian(300_000, 2.0))
    assert not (draws[0] == draws[1]).any()
    expected = torch.linspace(0, 1, 300_000, dtype=torch.float64)
    assert (torch.special.ndtr(draws[0].sort().values / 2.0) - expected).abs().max() < 0.007  # fails once in 10¹²


@pytest.mark.system
@pytest.mark.filterwarnings("ignore:Optimal order")
@pytest.mark.parametrize("releases", [{1.0: 1}, {4.0: 50}, {10.0: 7}, {2.0: 3, 8.0: 100}])
def test_epsilon_agrees_with_opacus(releases):
    from opacus.accountants import RDPAccountant

    theirs = RDPAccountant()
    theirs.history = [(multiplier, 1.0, count) for multiplier, count in releases.items()]
    assert epsilon(Counter(releases), 1e-5) == pytest.approx(theirs.get_epsilon(1e-5), rel=1e-6)


@pytest.mark.system
def test_the_budget_is_enforced_and_survives_a_restart(tmp_path):
    ledger = LedgerFiles(path := tmp_path / "privacy" / "a.json")
    assert Budget(2.0, 1e-5, ledger).spent == 0.0
    released = 0
    while Budget(2.0, 1e-5, ledger).spend(5.0):
        released += 1
    assert epsilon(Counter({5.0: released}), 1e-5) == Budget(2.0, 1e-5, ledger).spent <= 2.0
    assert epsilon(Counter({5.0: released + 1}), 1e-5) > 2.0 and released > 1
    path.write_text("{")
    with pytest.raises(UserError, match="cannot be read"):
        Budget(2.0, 1e-5, ledger)
