"""Local steps with streamed deltas, the method of a hosted run on home links: `streaming` is its entry point. Choosing
it, and its period, belongs to `shoal.mixing.pricing`."""
