package loadtest

import _ "github.com/millrace/millrace/worker/drivers/buckets" // these tests use buckets
