"""Exports of a trained model from a run's checkpoint."""
