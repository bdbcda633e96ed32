name: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
source:
  range: {from: 10, to: 1}
  format: parquet
  csv: {delimiter: ";;", quote: "<>", escape: "\n"}
  max_record_bytes: 2GiB
stages:
  - name: a
    command: "  "
    command_options:
      ok_exit: [0, 256]
      env: {"A=B": x}
      input_format: parquet
      warm: true
      output_format: csv
  - name: a
    function: f
    exchange: collect
batch: {batches: 10000001, records: 5, bytes: -1}
start_after: 31d
retries: 101
priority: -1001
weight: 0
worker_labels:
  "": x
  region: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
limits:
  deadline: 0s
  batch_timeout: -5s
