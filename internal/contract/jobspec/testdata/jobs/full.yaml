# A job with many options.
name: everything
source:
  files: ["logs/*.csv", -]
  format: csv
  compression: gzip
  csv: {delimiter: "\t", quote: "", escape: "\\", header: true}
  union_by_name: true
  max_record_bytes: 64MiB
stages:
  - name: filter
    sql: |
      SELECT *
      FROM input
  - name: program
    reads: filter
    exchange: forward
    command: wc -w
    command_options:
      input_format: json
      output_format: lines
      ok_exit: [0, 1]
      shell: true
      env: {A: "1", B: ""}
  - function: sum
    exchange: collect
sink:
  format: parquet
  files: {folder: out, overwrite: true, single: true}
batch: {bytes: 1.5MB, files: 4}
start_after: 1d12h
retries: 0
limits:
  concurrency: 2
  deadline: 1h
  batch_timeout: 1m30s
  max_memory_bytes: 1GiB
  max_bad: 10
  retry_budget: 100
worker_labels: {zone: a}
priority: -5
weight: 2
