"""GWTF (2025): its planner, and the decentralised routing of micro-batches through the peers that hold each stage.
Forming those pools after a membership change belongs to `shoal.elastic.stages`."""
