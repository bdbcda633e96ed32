source:
  files: [a.txt]
 stages:
  - sql: SELECT 1
