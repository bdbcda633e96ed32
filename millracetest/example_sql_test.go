//go:build cgo

package millracetest_test

import (
	"context"
	"fmt"

	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
	_ "github.com/millrace/millrace/worker/drivers/duckdb" // Config.SQL needs this driver
)

// Read a file, and pass the function's output to a query.
func ExampleConfig() {
	cluster := millracetest.Start(millracetest.Config{DataRoots: []string{"testdata:ro"}, SQL: true}, worker.Map("double", double))
	defer cluster.Close()
	got, err := cluster.Run(context.Background(), `
source: {files: [testdata/sales.csv]}
stages:
  - function: double
  - sql: SELECT item, sum(cents) AS cents FROM input GROUP BY item ORDER BY item
sink: {format: csv}`)
	fmt.Print(got, err)
	// Output:
	// item,cents
	// sack,600
	// wheel,200000
	// <nil>
}
