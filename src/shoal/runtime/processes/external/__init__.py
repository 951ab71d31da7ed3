"""Workers that another launcher starts, such as torchrun or srun."""
