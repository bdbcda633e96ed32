source: &s
  files: [a.txt, *nowhere]
stages:
  - <<: *s
    sql: !query SELECT 1
  - sql: !!str 5
    1: x
