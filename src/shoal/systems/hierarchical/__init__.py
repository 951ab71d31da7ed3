"""Hierarchical local SGD (ICLR 2020): all-reduce within islands, and any averaging between them. Finding the islands
belongs to `shoal.cluster`."""
