"""Ends the handling of a message: failures, requeueing and republishing."""
