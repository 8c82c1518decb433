"""Runs the load programs against local clusters, and reports costs and latencies. See ../README.md."""
