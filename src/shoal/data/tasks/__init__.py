"""The corpora of tasks other than causal language modelling: labelled texts and images, pairs and masked text. Their
heads, losses and metrics are in `shoal.tasks`."""

from shoal.data.tasks.images import ImageCorpus, load_images
from shoal.data.tasks.sources import TEXT_TASKS, load_sequences
from shoal.data.tasks.store import SequenceCorpus

__all__ = ["TEXT_TASKS", "ImageCorpus", "SequenceCorpus", "load_images", "load_sequences"]
