"""Writes a trained model from a run's checkpoint, with its tokenizer, card and licence. Checking that it answers like
the run belongs to `shoal.inference`."""
