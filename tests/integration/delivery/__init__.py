"""No task is lost: faults, drills, failed tasks, dead letters and the endings of workflows."""
