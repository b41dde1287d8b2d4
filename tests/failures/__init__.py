"""Scenarios on real nodes for the rows of docs/troubleshooting/failures.md."""
