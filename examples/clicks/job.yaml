# Joins clicks from Kafka with a table of users, and writes counts per country and minute to
# PostgreSQL, exactly once. You can change users.csv while the job runs.
# On a cluster, workers need --allow-connect 127.0.0.1:9092,127.0.0.1:5432.
name: clicks by country
source:
  kafka: {brokers: ["127.0.0.1:9092"], topics: [clicks], group: clicks-by-country}
  format: json
tables:
  users: examples/clicks/users.csv
follow:
  latency: 1s
  late: 10s
stages:
  - sql: |
      SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, country, count(*) AS clicks
      FROM input LEFT JOIN users ON input.who = users.id
      GROUP BY minute, country
sink:
  postgres: {url: "postgres://postgres@127.0.0.1:5432/postgres", table: clicks_by_country, key: [minute, country]}
