# Runs `wc` once per file. The counts come out in the order of the files.
name: words of each file
source:
  files: [examples/wordcount/*.txt]
stages:
  - name: count
    command: wc -w
