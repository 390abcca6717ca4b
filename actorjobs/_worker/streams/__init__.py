"""Write and read the streams of runs."""
