"""Helpers for a model's tensors: their storage, slices, copies and placeholders. They hold for any model, so an
architecture's code belongs to `shoal.models`."""
