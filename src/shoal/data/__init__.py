"""Training data: corpora, tokenizers, token files, and the assignment of samples to steps and workers. Heads and losses
belong to `shoal.tasks`.

A step's samples are a pure function of (seed, step) and, in an elastic run, of the work lost with failed workers.
"""

from shoal.data.corpus import Corpus, Dataset
from shoal.data.leases import Drawn, Leases
from shoal.data.order import samples_at, samples_of, step_samples
from shoal.data.sources import load

__all__ = ["Corpus", "Dataset", "Drawn", "Leases", "load", "samples_at", "samples_of", "step_samples"]
