"""What every store must do for the features."""
