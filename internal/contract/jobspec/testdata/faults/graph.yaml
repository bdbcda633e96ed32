source: {files: [a.csv]}
tables: {users: users.csv}
stages:
  - {name: Users, reads: later, sql: FROM input}
  - {name: input, reads: user, sql: FROM input}
  - {name: later, reads: later, sql: FROM input}
  - name: state
    repeat:
      until: " "
      stages:
        - {name: LATER, reads: state, command: cat}
        - {reads: input}
        - &loop {repeat: {stages: [*loop]}}
  - repeat: {max_rounds: 1000}
