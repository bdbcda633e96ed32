// Command small is a Go worker without drivers. Two variables turn on settings that it must refuse.
package main

import (
	"os"
	"strings"

	"github.com/millrace/millrace/internal/tests/e2e/testdata/driverworkers/service"
	"github.com/millrace/millrace/worker"
)

func main() {
	service.Run(worker.Config{SQL: os.Getenv("SMALL_SQL") != "", AllowConnect: strings.Fields(os.Getenv("SMALL_CONNECT"))})
}
