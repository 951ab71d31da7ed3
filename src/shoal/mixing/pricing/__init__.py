"""What each method of `shoal.mixing.adaptive` costs in time and in loss, and the search for the cheapest. Nothing here
sends a message or changes a weight."""
