"""TAG (TPDS 2023): the planner that searches a tree with a learned prior. Its search space is shared with ASA and
Zorse, in `shoal.systems.shared`."""
