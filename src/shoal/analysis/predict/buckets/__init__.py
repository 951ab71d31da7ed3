"""Choose gradient bucket sizes for ``mixing.bucket = "auto"``. Grouping parameters into buckets of a given size belongs
to `shoal.planners`.

`find` minimises the predicted step time. For an all-reduce that has a formula (`shoal.analysis.predict.formula`), each
bucket gets its own size: the optima of a simplified model (`_sums`, after dPRO) seed a search (`_backtrack`, after
DisCo). For other algorithms all buckets have one size. The finalists are simulated together with the default size, so
the result is never predicted to be slower than the default.
"""
