"""The analytic cost model with which planners search: `estimate` is its entry point. Simulated step times come from
`shoal.simulation`."""
