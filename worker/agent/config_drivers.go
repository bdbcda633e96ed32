package agent

import (
	"errors"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/drivers"
)

// CheckDriversForSettings fails if a setting of worker.Config or millracetest.Config needs a driver that this program
// lacks. The arguments are the fields of the same names.
func CheckDriversForSettings(sql bool, dataRoots, allowConnect []string) error {
	var errs []error
	if sql && !drivers.DuckDB.IsLinked() {
		errs = append(errs, fmt.Errorf("Config.SQL needs a driver: import %s, and build with cgo", drivers.DuckDB.ImportPath()))
	}
	if slices.ContainsFunc(dataRoots, location.IsURL) && !drivers.Buckets.IsLinked() {
		errs = append(errs, fmt.Errorf("a URL in Config.DataRoots needs a driver: import %s", drivers.Buckets.ImportPath()))
	}

	// The driver for lake tables connects to Iceberg catalogs.
	connecting := []drivers.Name{drivers.Kafka, drivers.Postgres, drivers.Webhook, drivers.Lakehouse}
	if len(allowConnect) > 0 && !slices.ContainsFunc(connecting, drivers.Name.IsLinked) {
		errs = append(errs, fmt.Errorf("Config.AllowConnect needs a driver that connects to servers: import %s, %s, %s or %s",
			connecting[0].ImportPath(), connecting[1].ImportPath(), connecting[2].ImportPath(), connecting[3].ImportPath()))
	}
	return errors.Join(errs...)
}
