"""Interpret the extensions to Compose in Coolify's and Dokploy's templates."""
