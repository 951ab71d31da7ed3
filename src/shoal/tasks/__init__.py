"""Tasks: what a model learns from its data. Each file holds one, with its corpus, head, loss, defaults, the names of
its metrics and its way of answering. `Task` is their interface.
"""

from shoal.models.decoding import Prompt
from shoal.tasks._base import Batch, Defaults, Generate, Prediction, Predictor, Task

__all__ = ["Batch", "Defaults", "Generate", "Prediction", "Predictor", "Prompt", "Task"]
