// Package tpc runs the queries of TPC-H and TPC-DS, and queries shaped like ClickBench's, as jobs
// on an embedded cluster. DuckDB's result over the same files decides what is correct. The data and
// queries of TPC come from DuckDB's signed extensions, which this package finds for its tests and
// for the benchmarks.
//
// The first command below runs TPC-H in three partitions, and the second runs a single query. Add -every-way to
// force each valid plan, or use `make tpc` to run everything.
//
//	LONG_TESTS=1 go test ./internal/tests/differential/tpc -run TestQueries_MatchDuckDB
//	LONG_TESTS=1 go test ./internal/tests/differential/tpc -all -run TestQueries_MatchDuckDB/tpcds/q72
package tpc

import (
	"fmt"
	"os/exec"
	"strings"
)

// duckDBVersion is the version of the linked DuckDB library. An extension must be built for exactly this version.
const duckDBVersion = "1.5.5"

// LoadExtensionSQL returns the statement that loads an extension, such as tpch, from its Python package.
func LoadExtensionSQL(name string) (string, error) {
	folder, err := exec.Command("python3", "-c", fmt.Sprintf("import duckdb_extension_%s as e; print(e.__path__[0])", name)).Output()
	if err != nil {
		return "", fmt.Errorf("DuckDB's extension %s is missing (%w): run python3 -m pip install --no-deps duckdb-extension-%[1]s==%[3]s", name, err, duckDBVersion)
	}
	path := fmt.Sprintf("%s/extensions/v%s/%s.duckdb_extension", strings.TrimSpace(string(folder)), duckDBVersion, name)
	return "LOAD '" + strings.ReplaceAll(path, "'", "''") + "'", nil
}
