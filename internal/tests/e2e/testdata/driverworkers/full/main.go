// Command full is a Go worker with all drivers.
package main

import (
	"os"
	"strings"

	"github.com/millrace/millrace/internal/tests/e2e/testdata/driverworkers/service"
	"github.com/millrace/millrace/worker"
	_ "github.com/millrace/millrace/worker/drivers/all"
)

func main() {
	service.Run(worker.Config{SQL: true, AllowConnect: strings.Fields(os.Getenv("FULL_CONNECT"))})
}
