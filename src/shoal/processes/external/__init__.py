"""Workers that another launcher starts, such as torchrun or srun. Spark and Ray, which Shoal itself asks to start them,
are in `shoal.processes.managers`."""
