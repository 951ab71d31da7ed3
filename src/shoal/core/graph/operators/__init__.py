"""The operator graph: a model captured by ``torch.export``, tensor parallelism, and programs that run its parts. Models
that cannot be exported take `shoal.core.graph.modules`."""
