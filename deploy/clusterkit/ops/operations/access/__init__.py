"""Export and rotate the credentials of producers and external nodes."""
