"""Control path benchmarks, run by `python -m bench.scale.NAME`. They reuse the test fixtures."""
