"""Measures machines, predicts step times, and explains and reports runs."""
