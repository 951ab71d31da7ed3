"""In which order a device works on the micro-batches of a step (seam ``schedule``).

A schedule is a pure function from the stages' devices and the number of micro-batches to one list of `Action`s per
device. `replay` runs such lists in thought: it proves that they end, and says how long they take and how many
micro-batches a stage holds at most. `draw` shows that as text. `to_torch_csv` and `from_torch_csv` exchange schedules
with ``torch.distributed.pipelining``. `shared_orders` carries a schedule over to routes that share devices.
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
