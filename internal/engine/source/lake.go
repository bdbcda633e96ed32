package source

import (
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/roots"
)

// lakeFormat is a table format whose log says which Parquet files, and which of their rows, belong to
// the table. Its other files hold rows that were deleted, replaced or never committed.
type lakeFormat struct {
	name   string
	log    string // a folder in the table's folder
	entry  string // a pattern for a file in that folder, if the folder's name is no proof
	reader string
}

var lakeFormats = []lakeFormat{
	{name: "a Delta table", log: "_delta_log", reader: "DuckDB's delta_scan"},
	{name: "a Hudi table", log: ".hoodie", reader: "Spark"},
	{name: "an Iceberg table", log: "metadata", entry: `^v?[0-9].*\.metadata\.json`, reader: "DuckDB's iceberg_scan"},
}

// isIn reports whether a folder is a table of the format.
func (l lakeFormat) isIn(folder string, in *roots.Roots) bool {
	log := filepath.Join(folder, l.log)
	if info, err := in.Stat(log); err != nil || !info.IsDir() {
		return false
	} else if l.entry == "" {
		return true
	}
	entries, _ := in.ReadDir(log) // an unreadable folder is no proof
	name := regexp.MustCompile(l.entry)
	return slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return name.MatchString(e.Name()) })
}

// LakeProblem returns a problem if one of a source's Parquet files lies in a Delta, Hudi or Iceberg
// table. A source that is one file by its own name may be read, and so may a table's hidden folders.
func LakeProblem(src *pb.Source, parquet []*pb.Fragment, in *roots.Roots) error {
	seen := map[string]bool{}
	for _, f := range parquet {
		if entries := src.GetFiles(); len(entries) == 1 && filepath.Clean(entries[0]) == f.GetName() {
			return nil
		}
		for folder := filepath.Dir(f.GetPath()); !seen[folder]; folder = filepath.Dir(folder) {
			seen[folder] = true
			if i := slices.IndexFunc(lakeFormats, func(l lakeFormat) bool { return l.isIn(folder, in) }); i >= 0 {
				return Problemf("%s: is %s, whose files also hold deleted and replaced rows: export it to Parquet first, for example with %s",
					folder, lakeFormats[i].name, lakeFormats[i].reader)
			}
			if name := filepath.Base(folder); hidden(name) && !strings.Contains(name, "=") {
				break
			}
		}
	}
	return nil
}
