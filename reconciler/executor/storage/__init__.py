"""The cluster's own images and git repositories, each replicated to two nodes.

Runs on every node. Start with `image_rpc_messages.py` and `hosted_git_repositories.py`.
"""
