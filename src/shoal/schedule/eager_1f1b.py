"""Eager 1F1B: earlier stages run further ahead, so that slow links and unequal micro-batches do not stall later ones.

Stage s of K holds the activations of up to 2 (K - s) - 1 micro-batches instead of K - s. Each stage then has the next
input waiting while it computes. The last stage needs no more memory than with `1f1b`. Pooled runs choose this schedule
by themselves for records of unequal length.

    a 0  0>1>2>3>4>5>        0<<<  1<<<  2<<<  3<<<  4<<<  5<<<
    b 1    0>1>2>3>4>    0<<<5>1<<<  2<<<  3<<<  4<<<  5<<<
    c 2      0>1>2>  0<<<3>1<<<4>2<<<5>3<<<  4<<<  5<<<
    d 3        0>0<<<1>1<<<2>2<<<3>3<<<4>4<<<5>5<<<

Source: Zhuang et al., "On Optimizing the Communication of Model Parallelism", MLSys 2023.
"""

from __future__ import annotations

from functools import partial

from shoal.schedule._list import OneForwardOneBackward, list_schedule
from shoal.schedule._protocol import Schedule

strategy: Schedule = partial(list_schedule, rules=partial(OneForwardOneBackward, lead=2))
"""Stage s of K holds at most min(2 (K - s) - 1, `microbatches`) micro-batches, wherever the stages are."""
