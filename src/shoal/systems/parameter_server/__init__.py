"""The parameter server, with synchronous, stale (NeurIPS 2013) or asynchronous updates. A federated run's aggregator is
in `shoal.mixing.federated`."""
