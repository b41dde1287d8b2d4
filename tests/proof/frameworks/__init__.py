"""Run framework starters through `mill new`, and judge the result from outside."""
