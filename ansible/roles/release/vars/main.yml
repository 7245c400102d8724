---
__release_missing: "{{ release_required_tasks | difference(__release_offers.tasks | list) }}"
__release_offers: "{{ release_result.manifest }}"
# The manifest of an older kit has neither `schedule` nor `named`.
__release_called: >-
  {{ [__release_offers.tasks, __release_offers.schedule | default({}), __release_offers.named | default({})]
  | map('dict2items') | flatten | map(attribute='value') }}
__release_lacks: "{{ __release_called | select | unique | difference(release_queues) }}"
__release_misplaced: >-
  {{ __release_offers.get('async', {}).values() | map('default', release_default_queue, true) | list
  | intersect(release_green_queues) }}
