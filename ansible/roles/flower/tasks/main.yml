---
- name: Run Flower and the metrics exporter
  services:
    urls: "{{ flower_data.urls }}"
  args: "{{ flower_data.service_set }}"
