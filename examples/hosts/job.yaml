# Counts the requests of each host: a program picks the field, and a query counts.
name: requests by host
source:
  files: [examples/logs/*.log]
stages:
  - command: awk '{ print $1 }'
  - sql: SELECT line AS host, count(*) AS requests FROM input GROUP BY host ORDER BY host
