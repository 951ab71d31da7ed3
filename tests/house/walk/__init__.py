"""Runs the README's commands as a newcomer and a friend would type them. See `__main__`."""
