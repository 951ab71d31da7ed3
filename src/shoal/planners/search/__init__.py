"""The search that planners share: starting points, cuts and local moves. What a candidate costs is computed in
`shoal.planners.costs`."""
