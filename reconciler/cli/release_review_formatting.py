"""Format the summary of a release that precedes the plan of a source's commit."""

from __future__ import annotations

from typing import TYPE_CHECKING

from reconciler.cli.output import SHORT_COMMIT_CHARS, sanitize_line

if TYPE_CHECKING:
    from reconciler.api.types.release_reviews import ReleaseReview


def format_release_review(review: ReleaseReview) -> list[str]:
    """Format a release's commits with their links, and what an approver must know about it."""
    lines = []
    count = len(review.commits)
    if review.commits:
        since = f" since {review.since[:SHORT_COMMIT_CHARS]}" if review.since else ""
        lines.append(f"  {count} {'commit' if count == 1 else 'commits'}{sanitize_line(since)}:")
    for commit in review.commits:
        author = commit.author.partition(" <")[0]
        text = f"{commit.commit[:SHORT_COMMIT_CHARS]} {commit.subject}"
        lines.append(f"    {sanitize_line(f'{text} ({author})' if author else text)}")
        if commit.url:
            lines.append(f"            {sanitize_line(commit.url)}")
    if review.commits_problem:
        lines.append(f"  warning: {sanitize_line(review.commits_problem)}")
    if review.compare_url:
        lines.append(f"  compare: {sanitize_line(review.compare_url)}")
    return lines + [f"  note: {sanitize_line(notice)}" for notice in review.notices]
