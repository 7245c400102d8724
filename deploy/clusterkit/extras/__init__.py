"""Optional tools that build on `ops`, which never imports them: drills, compare, lab and import."""
