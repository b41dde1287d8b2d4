"""What `mill new` knows about each language and its frameworks."""
