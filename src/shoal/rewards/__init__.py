"""The judge of answers, and the process in which it and reward functions run. Nothing here imports torch, and learning
from rewards belongs to `shoal.runtime.rollouts`."""
