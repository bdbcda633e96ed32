source: {files: [a.csv]}
follow: {}
stages:
  - {name: a, reads: input, sql: FROM input}
  - {reads: a, sql: FROM input}
  - {reads: a, sql: FROM input}
  - repeat: {max_rounds: 2, stages: [{command: cat}]}
