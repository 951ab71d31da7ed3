"""The layout in which members pool their memory: cuts, resharding and replicated checkpoints. The search for a plan
belongs to `shoal.planners`."""
