"""Convert cluster state to the API rows that the handlers of several resources return."""
