"""One training step of one worker: its stages compute, exchange activations, and update their buckets."""
