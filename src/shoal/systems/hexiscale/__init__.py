"""HexiScale (2024): the planner of asymmetric pipelines. The local search that it drives is in
`shoal.planners.search`."""
