"""Tests that an operation changes what it names and nothing else, after every tag has moved."""
