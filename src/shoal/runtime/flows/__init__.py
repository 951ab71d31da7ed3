"""Flows: the ways that micro-batches take through pools of peers, found without a centre.

A stage of the model is held by a pool of peers. A flow is one way for a micro-batch: from a data node through a peer of
every stage and back to the data node. `Router` is one place in the protocol that finds them: it knows its neighbours
alone. `Finder` runs the routers of one peer, through its `World`.
"""

from shoal.runtime.flows.finding import Finder, flows_of
from shoal.runtime.flows.messages import Place
from shoal.runtime.flows.network import Flow, put_together, way_cost
from shoal.runtime.flows.router import Around, Router

__all__ = ["Around", "Finder", "Flow", "Place", "Router", "flows_of", "put_together", "way_cost"]
