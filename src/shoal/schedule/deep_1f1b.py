"""Deep 1F1B: for links that take about as long as a stage, with a micro-batch in flight in each of their directions.

Stage s of K holds the activations of up to 3 (K - s) - 2 micro-batches: one for each later stage, and two for each link
in between. The last stage needs no more memory than with `1f1b`. Pooled runs choose this schedule by themselves on
slow links, if it fits into memory.

    a 0  0>1>2>3>4>5>        0<<<  1<<<  2<<<  3<<<  4<<<  5<<<
    b 1    0>1>2>3>4>5>  0<<<  1<<<  2<<<  3<<<  4<<<  5<<<
    c 2      0>1>2>3>0<<<4>1<<<5>2<<<  3<<<  4<<<  5<<<
    d 3        0>0<<<1>1<<<2>2<<<3>3<<<4>4<<<5>5<<<
"""

from __future__ import annotations

from functools import partial

from shoal.schedule._list import OneForwardOneBackward, list_schedule
from shoal.schedule._protocol import Schedule

strategy: Schedule = partial(list_schedule, rules=partial(OneForwardOneBackward, lead=3))
"""Stage s of K holds at most min(3 (K - s) - 2, `microbatches`) micro-batches, wherever the stages are."""
