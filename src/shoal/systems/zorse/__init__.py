"""Zorse (2025): the planner of one pipeline through data-parallel groups, and its schedule of ministages. Its sharding
is that of `shoal.systems.zero`."""
