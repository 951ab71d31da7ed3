"""The launcher's side of an elastic run: hosting, joining, relaying and the files that members exchange. What the
workers decide while they train is in `shoal.elastic`."""
