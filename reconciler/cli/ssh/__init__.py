"""Set up and upgrade servers from a client, by running mill's own commands on them over SSH."""
