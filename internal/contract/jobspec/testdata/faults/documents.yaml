source: {files: [a.txt]}
stages: [{sql: SELECT 1}]
---
name: second
