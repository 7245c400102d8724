"""Export and rotate the credentials of producers, further apps and external nodes."""
