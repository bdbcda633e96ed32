package location

import (
	"errors"
	"strings"
)

// IsCatalogTable reports whether a location is a table in an Iceberg catalog, as in iceberg://HOST/NAMESPACE/TABLE.
func IsCatalogTable(path string) bool { return Parse(path).Scheme == "iceberg" }

// CheckAllowingCatalog is like Check, but also accepts a table in a catalog. The catalog's client does the remaining
// checks.
func CheckAllowingCatalog(path string) error {
	switch {
	case !IsCatalogTable(path):
		return Check(path)
	case hasUserInfo(Parse(path)) || hasAnyQueryParameter(path, SecretParameters):
		return errors.New("a job can't hold credentials: the catalog's token, or ID:SECRET, comes from MILLRACE_ICEBERG_PASSWORD, or on a worker from --allow-connect")
	}
	return nil
}

// The parameters in the name of a Delta or Iceberg table, as in orders?version=3. FilesParam names a folder outside the
// table from which its files may be read. The others choose a snapshot.
const (
	VersionParam   = "version"
	TimestampParam = "timestamp"
	BranchParam    = "branch"
	TagParam       = "tag"
	FilesParam     = "files"
)

// tableParamAliases maps other tools' parameter names, in lower case, to Millrace's names.
var tableParamAliases = map[string]string{
	VersionParam: VersionParam, "versionasof": VersionParam, "snapshot_id": VersionParam, "snapshot-id": VersionParam,
	TimestampParam: TimestampParam, "timestampasof": TimestampParam, BranchParam: BranchParam, TagParam: TagParam, FilesParam: FilesParam,
}

// TableParam is a parameter that selects a table's snapshot or files.
type TableParam struct {
	Name  string // one of the parameters above
	Value string
}

// CutTableParams removes each TableParam from a location, and returns them separately, with their canonical names. A
// web address is returned unchanged.
func CutTableParams(path string) (table string, params []TableParam) {
	table, query, found := strings.Cut(path, "?")
	if !found || Parse(path).IsWeb() {
		return path, nil
	}

	var others []string
	for pair := range strings.SplitSeq(query, "&") {
		if name, value, ok := strings.Cut(pair, "="); ok && tableParamAliases[strings.ToLower(name)] != "" {
			params = append(params, TableParam{tableParamAliases[strings.ToLower(name)], value})
		} else {
			others = append(others, pair)
		}
	}

	if others != nil {
		table += "?" + strings.Join(others, "&")
	}
	return table, params
}

// AppendTo returns a table's location with this parameter appended.
func (p TableParam) AppendTo(table string) string {
	if strings.Contains(table, "?") {
		return table + "&" + p.Name + "=" + p.Value
	}
	return table + "?" + p.Name + "=" + p.Value
}
