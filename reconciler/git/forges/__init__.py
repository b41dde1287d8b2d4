"""Talk to GitHub, GitLab, Gitea and Forgejo: CI checks, commit statuses, webhooks and links."""
