"""Compare what mill reports with what an observer outside the cluster sees, during faults."""
