"""ASA (2025): the planner that replicates each layer as widely as pays. Its search space is shared with TAG and Zorse,
in `shoal.systems.shared`."""
