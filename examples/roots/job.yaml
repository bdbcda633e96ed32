# Finds the square roots of 2, 3 and 4 by Newton's method.
name: square roots
source:
  range: {from: 2, to: 5}
stages:
  - sql: SELECT line::INTEGER AS n, 1::DOUBLE AS root FROM input
  - name: guess
    repeat:
      stages:
        - sql: SELECT n, (root + n / root) / 2 AS root FROM guess
      until: SELECT max(abs(root * root - n)) < 1e-9 FROM input
      max_rounds: 10
  - sql: SELECT n, round(root, 6) AS root FROM guess ORDER BY n
