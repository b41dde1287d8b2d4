"""Decide how a deploy is judged after its switch, and how it is reverted. Pure.

A watch is open or ended. A later deploy that is in its way ends it, and becomes its *heir*: the
heir's watch also judges the services that the heir leaves alone. If no watch has taken them over,
or the heir is reverted, the earlier watch reopens.

"The way back" in `docs/internals/architecture.md` names the module of each step.
"""
