name: 5
source:
  files: logs/*.csv
  format: CSV
  compression: [gzip]
  csv: {delimiter: 1, header: yes}
  max_record_bytes: lots
stages:
  - sql: {query: SELECT 1}
    exchange: hash
  - command: true
    command_options:
      ok_exit: [0, one, "1", -1]
      env: {N: 5, S: ok}
      warm: "true"
  - just text
sink: out/
start_after: 5
retries: 1e3
priority: 010
weight: heavy
worker_labels: [a]
limits:
  deadline: soon
  max_memory_bytes: 1.5XB
  retry_budget: 99999999999999999999
