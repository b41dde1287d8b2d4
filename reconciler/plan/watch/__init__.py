"""Decide how a deploy is judged after its switch, and how it is reverted. Pure.

A watch is open or ended. A later deploy that is in its way ends it, and becomes its *heir*: the
heir's watch also judges the services that the heir leaves alone. If no watch has taken them over,
or the heir is reverted, the earlier watch reopens.

| question | module |
|---|---|
| Which services of a deploy are judged, and for how long? | `planner` |
| In which state is a watch, and what is its next step? | `steps` |
| When can a service pass, and which replica fails it? | `periods` |
| Which watches does a deploy end, and what does it inherit? | `handover` |
| How far back does a reopened watch go? | `reopening` |
| What does a revert restore, and what starts first? | `revert_plan`, `revert_commands` |
| Which old containers run outside the routes? | `standbys` |

`plan.releases.watch_scope` lists the services that a watch still judges.
"""
