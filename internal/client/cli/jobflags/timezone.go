package jobflags

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// zoneInfoFolder precedes the time zone's name in a path such as /usr/share/zoneinfo/Europe/Vienna.
const zoneInfoFolder = "/zoneinfo/"

// LocalTimeZone returns the IANA name of this machine's time zone, from TZ or /etc/localtime. It
// returns UTC if it finds no such name.
func LocalTimeZone() string {
	name, set := os.LookupEnv("TZ")
	name = strings.TrimPrefix(name, ":")
	if !set {
		name, _ = filepath.EvalSymlinks("/etc/localtime")
	}
	if _, below, found := strings.Cut(name, zoneInfoFolder); found {
		name = below
	}
	if _, err := time.LoadLocation(name); err != nil || name == "" || name == "Local" || filepath.IsAbs(name) {
		return "UTC"
	}
	return name
}

// checkTimeZone returns a fault if the named time zone is unknown to both the system and DuckDB. If the
// binary was built without DuckDB, every name passes.
func checkTimeZone(name string) jobspec.Faults {
	// Try the system's time zones first, because opening DuckDB is slow.
	if _, err := time.LoadLocation(name); err == nil {
		return nil
	}
	db, err := duckdb.Open(duckdb.Options{Settings: duckdb.Settings{TimeZone: name}})
	if err == nil {
		db.Close()
	}
	if err == nil || !duckdb.Built {
		return nil
	}
	return jobspec.Faults{{Path: "time_zone", Problem: "is " + strconv.Quote(name), Meant: "a known time zone, such as Europe/Vienna or UTC"}}
}
