"""Tests of the apt repository and the other files of `make release`."""
