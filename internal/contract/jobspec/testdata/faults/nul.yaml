name: "a\0"
source: {files: ["a\0.csv"]}
stages:
  - command: "cat\0"
    command_options: {env: {X: "a\0--bind\0/\0/host"}}
  - sql: "FROM input\0"
