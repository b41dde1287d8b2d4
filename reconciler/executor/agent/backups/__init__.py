"""Back up, restore and verify volumes, images and the cluster's state on a node."""
