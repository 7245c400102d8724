"""Reading and replaying dead letters and failed tasks, for the commands and for the page in Flower."""
