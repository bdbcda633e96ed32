version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
breaking:
  use:
    - FILE
  # Only millrace.v1 is a promise to clients. `make upgrade` tests the private packages between two releases.
  ignore:
    - proto/millrace/bookmark
    - proto/millrace/facts
    - proto/millrace/origin
    - proto/millrace/journal
    - proto/millrace/work
