"""Decentralised routing of micro-batches through pools of peers.

Each pipeline stage is held by a pool of peers. A flow is the path of one micro-batch: from a data node through one peer
of every stage and back to the data node. `Router` is one node of the protocol that finds flows, and knows only its
neighbours. `Finder` runs the routers of one peer through its `World`.
"""
