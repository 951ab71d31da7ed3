"""Runs in virtual time: rehearsing a job before machines are paid for, and replaying a run that really happened."""

from shoal.simulation.jobs.evaluator import judge
from shoal.simulation.jobs.outages import planned
from shoal.simulation.jobs.replay import Difference, Recording, Replayed, replay
from shoal.simulation.jobs.simulate import Rehearsal, rehearse

__all__ = ["Difference", "Recording", "Rehearsal", "Replayed", "judge", "planned", "rehearse", "replay"]
