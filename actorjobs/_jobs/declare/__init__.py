"""Job declarations: functions, classes, references, and schedules."""
