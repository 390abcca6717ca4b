"""The code and settings that a process is deployed with."""
