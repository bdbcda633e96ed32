# Former names of fields.
source: {files: [a.txt]}
stages: [{command: cat}]
delay: 5s
batch: {interval: 5s}
