"""The ways to declare a job: functions, classes, references and schedules."""
