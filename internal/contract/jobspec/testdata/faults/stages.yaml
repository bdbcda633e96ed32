source:
  files: [a.csv, ""]
  stdin: true
stages:
  - name: filter
    reads: source
    exchange: collect
    sql: SELECT * FROM input
    command: wc
  - name: group
    reads: filtr
    sql: ""
  - name: last
    reads: filter
    function: f
    command_options: {shell: true}
  - reads: last
sink:
  files: {single: true}
