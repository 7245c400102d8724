"""Replace the running release of the app. Start reading at `rollout`."""
