"""Convert Kamal's deploy.yml, by way of Compose services."""
