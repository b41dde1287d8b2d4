"""Run each row of the table of tested setups against real servers."""
