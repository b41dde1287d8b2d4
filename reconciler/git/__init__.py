"""Poll git repositories and deploy their commits.

`sources` decides what to deploy. It reads repositories through `reader`, and CI results through
`forges`. The modules of this directory are shared by all three, and by the API and the CLI.
"""
