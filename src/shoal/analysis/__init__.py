"""Measures machines, predicts step times, and explains and reports runs. Nothing here is needed to train: the workers
never import it."""
