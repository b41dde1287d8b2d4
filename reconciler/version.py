"""The version of mill, as used by `mill --version`, the API, the log and the package."""

VERSION = "0.23.0"
FIRST = "0.1.0"
"""The version assumed for nodes that report none, as the first release did not."""
