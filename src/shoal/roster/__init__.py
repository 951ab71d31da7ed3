"""What a machine records about the members of an elastic run: their credentials, machines and time breakdowns. Agreeing
on who is a member belongs to `shoal.worlds.membership`."""
