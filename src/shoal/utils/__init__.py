"""General helpers that know nothing about training: files, units, tables, tensors, the strategy registry and traces."""
