"""Caramel (2020): its all-reduce, and the executor whose steps overlap. The search for bucket sizes is in
`shoal.analysis.predict.buckets`."""
