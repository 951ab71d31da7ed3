"""DropCompute (NeurIPS 2023): the hook that drops late micro-batches. Leaving a slow member out of a hosted run belongs
to `shoal.elastic`."""
