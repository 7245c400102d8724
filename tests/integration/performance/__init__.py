"""The benchmarks and comparisons run to their end. No test asserts a speed."""
