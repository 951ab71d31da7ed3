"""Why a run took as long as it did, and what would make it faster. Predictions for a run that has not begun are in
`shoal.analysis.predict`.

`explain` reads a real or simulated run; of an elastic run, the last membership epoch. The `Graph` of its computations
and transfers gives the critical path, a sequence of `Piece`s that together last as long as the run. A `Replayer`
simulates the run again with the recorded durations. `advise` does so with one change at a time, and `asked` parses a
change that the user requests. `attained` turns the recorded durations into device speeds for later predictions.
"""
