"""Coflow scheduling: orders the transfers of a training step, which form a DAG with its computations.

A *coflow* is a set of transfers that is useful only when all of them have arrived, such as one phase of an all-reduce.
`order` ranks the coflows of a `Graph` by one of the `POLICIES`, and `timeline` says when each would start and end under
a ranking.
"""

from shoal.core.coflows.graph import Graph, Node, timeline
from shoal.core.coflows.policies import POLICIES, order

__all__ = ["POLICIES", "Graph", "Node", "order", "timeline"]
