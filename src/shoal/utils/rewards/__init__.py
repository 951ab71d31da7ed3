"""Runs reward functions in a process of their own, which can be killed if one hangs. Nothing here imports torch."""
