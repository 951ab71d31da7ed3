"""The module path: cuts found by recording an eager pass, and stages that run the model's own code."""
