"""Timing simulations of a club over days, for ``benchmarks/week.py``, whose docstring has the method."""
