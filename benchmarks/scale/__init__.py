"""Large fleets and large stores."""
