"""Give the same app the same incident on mill and behind nginx, and compare what visitors get.

`python -m tests.proof.incidents --help` lists the incidents. `table.py` has their scripts.
"""
