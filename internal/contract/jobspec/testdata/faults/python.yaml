source: {files: [a.csv]}
stages:
  - python: clean.py
  - python: 'clean.py:parse(record)'
  - python: C:\jobs\clean.py:Cleaner.parse
  - sql: SELECT 1
    python_options: {batches: true}
