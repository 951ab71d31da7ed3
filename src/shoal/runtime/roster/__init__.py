"""What a machine records about the members of an elastic run: their credentials, machines and time breakdowns."""
