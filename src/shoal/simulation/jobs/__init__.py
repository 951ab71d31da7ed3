"""Whole jobs in virtual time: simulating a job before it runs on real machines, and replaying a recorded run. The clock
and the modelled machines are in `shoal.simulation.virtual`."""

from shoal.simulation.jobs.evaluator import judge
from shoal.simulation.jobs.outages import planned
from shoal.simulation.jobs.replay import Recording, replay
from shoal.simulation.jobs.simulate import Rehearsal, rehearse

__all__ = ["Recording", "Rehearsal", "judge", "planned", "rehearse", "replay"]
