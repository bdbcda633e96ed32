# Counts the status codes in a web server's logs. Text files have the column `line`.
name: status codes
source:
  files: [examples/logs/*.log]
  format: lines
stages:
  - name: statuses
    sql: |
      SELECT regexp_extract(line, '" (\d{3}) ', 1) AS status,
             count(*) AS requests,
             sum(CAST(regexp_extract(line, '(\d+)$', 1) AS BIGINT)) AS bytes
      FROM input
      GROUP BY status
      ORDER BY requests DESC, status
