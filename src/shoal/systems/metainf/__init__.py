"""MetaInf (2024): the planner that runs only the most promising other planners. Its predictions are in
`shoal.planners.costs`, since ``shoal plan --compare`` shows them."""
