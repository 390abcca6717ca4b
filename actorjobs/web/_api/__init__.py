"""The admin API and its OpenAPI document."""
