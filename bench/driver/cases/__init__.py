"""The benchmarks. Each module has a function `run`, which takes the parsed flags and a report."""
