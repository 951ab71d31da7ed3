"""The protocol by which the peers of an elastic run agree on their members."""
