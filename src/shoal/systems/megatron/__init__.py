"""Megatron-LM (SC 2021): the planner of uniform parallelism, and MZHybrid's codecs for it. Tensor-parallel execution
belongs to `shoal.core.graph`."""
