"""Validation of the wrapper's algorithm and options."""

from __future__ import annotations

import pytest
import torch

from shoal.errors import UserError
from shoal.wrapper.choice import choose

pytestmark = pytest.mark.system


def test_momentum_that_drives_processes_apart_is_refused_by_the_loops_own_name_for_it() -> None:
    peers = tuple(f"rank-{n}" for n in range(9))
    optimizer = torch.optim.SGD([torch.zeros(2, requires_grad=True)], lr=0.1)
    for momentum, refused in ((0.5, False), (0.95, True)):
        options = {"outer_momentum": momentum, "nesterov": False}
        chosen = choose("diloco", "random-matching", options, [optimizer], peers, averaged_inside=False)
        if not refused:
            chosen.check_topology(peers, dict.fromkeys(peers, 0))
            continue
        with pytest.raises(UserError, match=r"options.outer_momentum: with this much momentum .* lower it"):
            chosen.check_topology(peers, dict.fromkeys(peers, 0))
