"""Convert Compose services to manifest blocks. Start with `to_manifest.py`."""
