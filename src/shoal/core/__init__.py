"""What planners, algorithms and workers share: the plan, the `World` interface, operator graphs and training state. It
chooses no plan and runs no step."""
