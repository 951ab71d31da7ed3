"""The layout in which members pool their memory: cuts, resharding and replicated checkpoints."""
