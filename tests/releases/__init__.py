"""A seeded, stateful test of what mill says about releases, compared with what really runs."""
