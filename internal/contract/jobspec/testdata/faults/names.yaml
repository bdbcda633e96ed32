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
delay: 5s
delay: 6s
