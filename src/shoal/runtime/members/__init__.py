"""The launcher's side of an elastic run: hosting, joining, relaying and the files that members exchange."""
