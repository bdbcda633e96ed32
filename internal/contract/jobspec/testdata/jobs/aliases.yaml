%YAML 1.2
---
source:
  records: &r ["1", "2"]
stages:
  - sql: &q SELECT 1 FROM input
  - sql: *q
  - command: !!str 5
