"""One training step of one worker: its stages compute, exchange activations, and update their buckets. Checkpoints,
reports and membership belong to `shoal.runtime.loop`."""
