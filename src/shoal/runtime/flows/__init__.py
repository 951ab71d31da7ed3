"""Decentralised routing of micro-batches through pools of peers.

Each pipeline stage is held by a pool of peers. A flow is the path of one micro-batch: from a data node through one peer
of every stage and back to the data node. `Router` is one node of the protocol that finds flows, and knows only its
neighbours. `Finder` runs the routers of one peer through its `World`.
"""

from shoal.runtime.flows.finding import Finder, flows_of
from shoal.runtime.flows.messages import Place
from shoal.runtime.flows.network import Flow, put_together
from shoal.runtime.flows.router import Around, Router

__all__ = ["Around", "Finder", "Flow", "Place", "Router", "flows_of", "put_together"]
