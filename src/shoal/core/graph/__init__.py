"""A model and its loss as a graph that planners cut, and the code that runs a part of it. Choosing the cuts belongs to
`shoal.planners`.

`OpGraph` is data: operators in topological order with their costs, grouped into the `Layer`s between which a planner
may cut. There are two kinds (`choice` picks one):

* The operator graph (`operators`) comes from ``torch.export``. A `Program` runs any set of its operators. A `Region`
  of it can be computed tensor-parallel, in parts that each have a slice of the parameters; `split` rewrites it so.
* The module graph (`modules`) comes from recording one eager pass, and has one node per layer. Its stages run the
  model's own modules, so it also serves models that cannot be exported faithfully.
"""

from shoal.core.graph.operators.splitting import split
from shoal.core.graph.opgraph import Layer, Op, OpGraph, Region, Value

__all__ = ["Layer", "Op", "OpGraph", "Region", "Value", "split"]
