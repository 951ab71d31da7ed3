"""A GPT that imitates a slow machine by sleeping before each forward pass, for many workers on few cores."""

from __future__ import annotations

import time
from typing import Any

from torch import Tensor

from shoal.models.gpt import GPT


class SlowGPT(GPT):
    """A GPT whose forward pass takes `seconds` longer."""

    def __init__(self, vocab: int, sequence: int, seconds: float, **args: Any) -> None:
        super().__init__(vocab, sequence, **args)
        self.seconds = seconds

    def forward(self, ids: Tensor, position_ids: Tensor | None = None) -> Tensor:
        if self.training:
            time.sleep(self.seconds)
        return super().forward(ids, position_ids)
