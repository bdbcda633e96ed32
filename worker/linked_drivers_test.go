package worker_test

import _ "github.com/millrace/millrace/internal/tests/testdrivers" // these tests use SQL or buckets
