# Calls a webhook when more than 5 % of a service's requests fail for two minutes, and again
# when the service recovers. To print past alerts without sending them:
#
#	millrace run --dry-run examples/alert/job.yaml
name: many requests fail
source:
  files: [examples/alert/*.jsonl]
follow:
  late: 5s
stages:
  - sql: |
      SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, service, count(*) AS requests,
             round(100.0 * count(*) FILTER (WHERE status >= 500) / count(*), 1) AS percent_failed
      FROM input
      GROUP BY minute, service
      HAVING percent_failed > 5
sink:
  webhook: {url: "http://127.0.0.1:9000/alerts", key: [service], hold: 1m, repeat: 4h}
