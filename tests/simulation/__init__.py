"""A seeded simulation of an application, its operators, and its deploys. See docs/dev/simulation.md."""
