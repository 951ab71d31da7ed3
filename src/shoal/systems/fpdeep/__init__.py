"""FPDeep (2020): the planner that splits layers between neighbours. Splitting operators belongs to
`shoal.core.graph`."""
