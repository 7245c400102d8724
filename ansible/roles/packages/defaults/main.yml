---
packages_bundle: ""
