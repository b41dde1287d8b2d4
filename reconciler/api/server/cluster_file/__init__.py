"""Plan and apply a cluster file by running the commands' own handlers on a copy of the state."""
