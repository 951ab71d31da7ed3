"""Train the model as it is, with the loss that model.loss names.

A pretrained model keeps the class that it was saved with.
"""

from __future__ import annotations

from shoal.tasks._base import Task


class Custom(Task):
    announced = False


strategy = Custom
