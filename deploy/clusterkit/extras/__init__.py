"""Optional tools that build on `ops`, which never imports them: drills, the comparison and the lab."""
