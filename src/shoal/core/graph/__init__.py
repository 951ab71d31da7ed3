"""What must be computed: a model and its loss as a graph of operators, and programs that run parts of it.

`OpGraph` is data: operators in topological order with their FLOPs, bytes and gradients, and the `Layer`s that a planner
may cut between. `capture` makes one from any exportable ``nn.Module`` with ``torch.export``; a `Program` runs a set of
its operators, so that a device computes its part of a model without the rest.

A `Region` of the graph can be computed in parts, each with a slice of the parameters; `split` rewrites the graph so.
"""

from shoal.core.graph.opgraph import Kind, Layer, Op, OpGraph, Region, Value
from shoal.core.graph.splitting import split

__all__ = ["Kind", "Layer", "Op", "OpGraph", "Region", "Value", "split"]
