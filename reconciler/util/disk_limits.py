"""The free space that every part of a node leaves on its disk."""

DISK_RESERVE_DIVISOR = 10
MAX_DISK_RESERVE_BYTES = 10 << 30


def compute_disk_reserve_bytes(total_bytes: int) -> int:
    """Return the space that must stay free on a disk. With less, the node accepts no images."""
    return min(total_bytes // DISK_RESERVE_DIVISOR, MAX_DISK_RESERVE_BYTES)
