"""Comparing and caching versions of a sequence gives the same results as doing so item by item."""

import random

from reconciler.util.sequence_differences import find_removed_and_added
from reconciler.util.sweeping_cache import SweepingCache


def test_random_edits_are_found_and_only_new_items_are_computed():
    rng, before, computed = random.Random(1), [], []
    cache = SweepingCache(lambda key: computed.append(key) or key.upper())
    for _ in range(2_000):
        after = [item for item in before if rng.random() < 0.85]
        for _ in range(rng.randrange(3)):
            if (item := f"item-{rng.randrange(8)}") not in after:
                after.insert(rng.randint(0, len(after)), item)
        added = {*after} - {*before}
        assert find_removed_and_added(before, after) == ({*before} - {*after}, added)
        computed.clear()
        assert cache.get_all(after) == [item.upper() for item in after]
        assert sorted(computed) == sorted(added)
        before = after
