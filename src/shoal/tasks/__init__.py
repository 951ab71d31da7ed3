"""Tasks: what a model learns from its data, with its head, loss, defaults, metrics and way of answering. Reading that
data belongs to `shoal.data`.

Each file holds one task, and `Task` is their interface.
"""

from shoal.models.generation.decoding import Prompt
from shoal.tasks._base import Batch, Defaults, Generate, Prediction, Predictor, Task

__all__ = ["Batch", "Defaults", "Generate", "Prediction", "Predictor", "Prompt", "Task"]
