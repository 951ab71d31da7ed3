"""Sends a run's settings and metrics to Weights & Biases, Trackio or MLflow. The run's own metrics files are written by
`shoal.analysis.report`.

The library runs in a process of its own, so that it can neither stop nor delay the run, whatever it does.
"""
