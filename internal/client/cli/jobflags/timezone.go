package jobflags

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/contract/jobspec"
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

// checkTimeZone reports a validation error unless the name is in the IANA database. DuckDB accepts other spellings too,
// but programs would interpret them differently: in TZ, for example, UTC+3 is three hours behind UTC.
func checkTimeZone(name string) jobspec.Faults {
	if _, err := time.LoadLocation(name); err == nil {
		return nil
	}
	return jobspec.Faults{{Path: "time_zone", Problem: "is " + strconv.Quote(name), Meant: "a known time zone, such as Europe/Vienna or UTC"}}
}
