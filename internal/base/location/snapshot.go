package location

import (
	"errors"
	"strings"
)

// IsCatalog reports whether a location is a table in an Iceberg catalog, as in iceberg://HOST/NAMESPACE/TABLE.
func IsCatalog(path string) bool { return Of(path).Scheme == "iceberg" }

// CheckTable is like Check, but also accepts a table in a catalog. The catalog's client does the remaining checks.
func CheckTable(path string) error {
	switch {
	case !IsCatalog(path):
		return Check(path)
	case hasUser(Of(path)) || hasParameter(path, SecretParameters):
		return errors.New("a job can't hold credentials: the catalog's token comes from MILLRACE_ICEBERG_PASSWORD, or on a worker from --allow-connect")
	}
	return nil
}

// The parameters that choose a snapshot of a Delta or Iceberg table, as in orders?version=3.
const (
	Version   = "version"
	Timestamp = "timestamp"
)

// snapshotParameters maps other tools' parameter names, in lower case, to Millrace's names.
var snapshotParameters = map[string]string{
	Version: Version, "versionasof": Version, "snapshot_id": Version, "snapshot-id": Version,
	Timestamp: Timestamp, "timestampasof": Timestamp,
}

// Choice is a parameter that chooses a snapshot.
type Choice struct {
	Name  string // Version or Timestamp
	Value string
}

// CutChoices removes the parameters that select a snapshot from a location, and returns them separately. A web
// address is returned unchanged.
func CutChoices(path string) (table string, choices []Choice) {
	table, query, found := strings.Cut(path, "?")
	if !found || Of(path).IsWeb() {
		return path, nil
	}
	var others []string
	for pair := range strings.SplitSeq(query, "&") {
		if name, value, ok := strings.Cut(pair, "="); ok && snapshotParameters[strings.ToLower(name)] != "" {
			choices = append(choices, Choice{snapshotParameters[strings.ToLower(name)], value})
		} else {
			others = append(others, pair)
		}
	}
	if others != nil {
		table += "?" + strings.Join(others, "&")
	}
	return table, choices
}

// In returns a table's location with this parameter appended.
func (c Choice) In(table string) string {
	if strings.Contains(table, "?") {
		return table + "&" + c.Name + "=" + c.Value
	}
	return table + "?" + c.Name + "=" + c.Value
}
