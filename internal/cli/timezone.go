package cli

import (
	"context"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// zoneFolder is what comes before a time zone's name in the path of its file.
const zoneFolder = "/zoneinfo/"

// localZone is the name of the time zone here, as TZ or the system has it; UTC where
// neither gives a name that is known everywhere.
func localZone() string {
	name, set := os.LookupEnv("TZ")
	name = strings.TrimPrefix(name, ":")
	if !set {
		name, _ = filepath.EvalSymlinks("/etc/localtime")
	}
	if _, below, found := strings.Cut(name, zoneFolder); found {
		name = below
	}
	if _, err := time.LoadLocation(name); err != nil || name == "" || name == "Local" || filepath.IsAbs(name) {
		return "UTC"
	}
	return name
}

// checkZone returns a fault if neither the system nor DuckDB knows a job's time zone. A build without
// SQL accepts every name. The file is empty unless the fault should name it.
func checkZone(name, file string) api.Faults {
	if _, err := time.LoadLocation(name); err == nil { // this is faster than opening DuckDB
		return nil
	}
	db, err := duckdb.Open()
	if err != nil {
		return nil
	}
	defer db.Close()
	if db.Exec(context.Background(), "SET TimeZone = "+duckdb.QuoteString(name)) == nil {
		return nil
	}
	return api.Faults{{File: file, Path: "time_zone", Problem: "is " + strconv.Quote(name), Meant: "a known time zone, such as Europe/Vienna or UTC"}}
}
