"""Measure what the tests notice: branch coverage, and random mistakes in the critical code."""
