# Unknown and duplicate field names.
nmae: words
name: a
name: b
sourse:
  files: [a.txt]
stages:
  - comand: wc -w
  - name: x
    sql: SELECT 1
    colour: red
    commandOptions: {shell: true}
batch: {max_files: 4}
start_after: 5s
start_after: 6s
