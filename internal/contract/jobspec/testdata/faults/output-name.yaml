source: {stdin: true}
stages: [{command: cat}]
sink:
  files: {folder: out, name: "../{}/{base}}.txt", single: true}
batch: {records: 5, files: 2}
