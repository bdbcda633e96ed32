source: {files: [a.csv]}
stages: [{command: cat}]
limits: {max_bad: 101%}
