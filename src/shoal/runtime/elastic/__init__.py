"""Membership policies for runs whose members come and go: whole-model replicas, and pooled pipelines."""
