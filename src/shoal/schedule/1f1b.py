"""One forward, one backward (PipeDream-Flush): as fast as gpipe, with fewer activations in memory.

This is the default. Stage s of K starts with K-s-1 forward passes and then alternates forward and backward passes, so
it holds the activations of at most K-s micro-batches. Forward passes go first within that limit, a rule that also
covers devices with several stages. With equal stages and M micro-batches, the bubble is (K-1)/(M+K-1) of a step.

    a 0  0>1>2>3>            0<<<4>1<<<5>2<<<  3<<<  4<<<  5<<<
    b 1    0>1>2>        0<<<3>1<<<4>2<<<5>3<<<  4<<<  5<<<
    c 2      0>1>    0<<<2>1<<<3>2<<<4>3<<<5>4<<<  5<<<
    d 3        0>0<<<1>1<<<2>2<<<3>3<<<4>4<<<5>5<<<

Time runs left to right, one line per stage: ``3>`` is the forward pass of micro-batch 3 and ``3<<<`` its backward pass.

Source: Narayanan et al., "Memory-Efficient Pipeline-Parallel DNN Training", ICML 2021 (PipeDream-Flush).
"""
# ruff: noqa: N999  the literature's name begins with a digit; the registry imports it by its name

from __future__ import annotations

from functools import partial

from shoal.schedule._list import OneForwardOneBackward, list_schedule
from shoal.schedule._protocol import Schedule

strategy: Schedule = partial(list_schedule, rules=partial(OneForwardOneBackward, lead=1))
"""Stage s of K holds at most min(K - s, `microbatches`) micro-batches, wherever the stages are."""
