source: {stdin: true}
stages:
  - {python: "f.py:f", python_options: {filter: true, column: a}, columns: a BIGINT}
  - {python: "f.py:f", python_options: {batches: true, size: 5, group_by: [a]}}
  - {python: "f.py:f", python_options: {group_by: [a]}}
  - {python: "f.py:f", python_options: {splits: true, batches: true}}
