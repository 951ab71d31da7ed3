"""Tasks: what a model learns from its data."""
