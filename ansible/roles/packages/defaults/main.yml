---
packages_bundle: ""
packages_cache_valid_time: 3600
packages_lock_timeout: 300
