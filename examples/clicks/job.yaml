# Clicks from Kafka, with what a table knows of who clicked, counted for each country and
# minute in PostgreSQL: each click once, whatever is killed. Change users.csv while it runs.
# On a fleet, workers need --allow-connect 127.0.0.1:9092,127.0.0.1:5432.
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
