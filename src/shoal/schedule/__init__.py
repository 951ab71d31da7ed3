"""Pipeline schedules: the order in which each device processes the micro-batches of a step. Schedules of the learning
rate are in `shoal.optim`.

A schedule is a pure function from the stages' devices and the number of micro-batches to a list of `Action`s per
device. It affects idle time and activation memory, never the result: every stage accumulates gradients in micro-batch
order. Stages may be on any devices, and the built-in schedules cannot deadlock. A job names a custom `Schedule` as
``package.module:function``.

`replay` validates a schedule and simulates its duration and micro-batches in flight; `draw` shows the result as text.
`to_torch_csv` and `from_torch_csv` exchange schedules with ``torch.distributed.pipelining``. `shared_orders` extends a
schedule to pipeline replicas that share devices.
"""

from shoal.schedule._draw import draw
from shoal.schedule._protocol import Action, ActionKind, Schedule
from shoal.schedule._replay import Replay, Timed, replay
from shoal.schedule._shared import in_turns, shared_orders
from shoal.schedule._stages import Stages
from shoal.schedule._torch_csv import TorchSchedule, from_torch_csv, to_torch_csv

__all__ = [
    "Action",
    "ActionKind",
    "Replay",
    "Schedule",
    "Stages",
    "Timed",
    "TorchSchedule",
    "draw",
    "from_torch_csv",
    "in_turns",
    "replay",
    "shared_orders",
    "to_torch_csv",
]
