"""Text generation: decoding with a cache, sampling, and batches that prompts may join. Doing so on a run's workers
belongs to `shoal.runtime`."""
