"""DLPlacer (2019): the planner that places layers by an integer program. The cost model that scores its result is
`shoal.planners.costs`."""
