"""Runs whose members come and go: one controller, and a layout for whole-model replicas and one for pipeline stages."""
