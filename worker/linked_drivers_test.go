package worker_test

import (
	_ "github.com/millrace/millrace/internal/tests/testdrivers" // these tests use SQL or buckets
	_ "github.com/millrace/millrace/worker/drivers/webhook"     // AllowConnect needs a driver that connects
)
