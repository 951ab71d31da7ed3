"""``shoal evaluate``: how well the base model and the trained one answer, or classify, data with known answers. The
held-out loss during a run is computed in `shoal.runtime.loop`."""
