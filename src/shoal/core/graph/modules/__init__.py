"""The module path: cuts found by recording an eager pass, and stages that run the model's own code. Graphs from
``torch.export`` are in `shoal.core.graph.operators`."""
