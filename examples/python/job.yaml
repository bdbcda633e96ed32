# Parses log lines with a Python function, then counts the errors per host with SQL.
name: errors by host
source:
  files: [examples/logs/access.log]
  format: lines
stages:
  - name: parse
    python: examples/python/accesslog.py:parse
    columns: host VARCHAR, seen TIMESTAMPTZ, path VARCHAR, status INTEGER
  - name: errors
    sql: |
      SELECT host, count(*) AS errors, max(seen) AS last
      FROM input
      WHERE status >= 400
      GROUP BY host
      ORDER BY host
