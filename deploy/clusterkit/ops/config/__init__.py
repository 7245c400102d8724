"""What follows from an inventory alone; nothing is asked of anybody."""
