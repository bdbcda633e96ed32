# Smooths noisy readings: each sensor's mean and median per five-minute window.
name: smooth readings
source:
  files: [examples/sensors/*.csv]
follow: {}
stages:
  - sql: |
      SELECT time_bucket(INTERVAL '5 minutes', ts) AS t, sensor,
             round(avg(celsius), 2) AS mean, round(median(celsius), 2) AS middle
      FROM input
      GROUP BY t, sensor
      ORDER BY t, sensor
