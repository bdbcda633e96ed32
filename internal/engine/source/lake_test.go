package source

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestLakeTable_IsDetectedThroughSymlinks(t *testing.T) {
	folder := t.TempDir()
	t.Chdir(folder)
	for _, path := range strings.Fields(`t/_delta_log/0.json t/day=1/h=2/a.parquet t/_export/a.parquet
		ice/metadata/v1.metadata.json ice/data/a.parquet plain/a.parquet files/a.parquet folders/a.parquet`) {
		writeFile(t, path, "x")
	}
	for link, target := range map[string]string{
		"partition": "t/day=1", "chain": "partition", "iceberg": "ice/data", "hidden": "t/_export", "harmless": "plain",
		"files/b.parquet": "../t/day=1/h=2/a.parquet", "folders/b": "../t/day=1",
	} {
		must.OK(t, os.Symlink(target, link))
	}
	confined, err := dataroots.Open([]string{folder})
	must.OK(t, err)
	defer confined.Close()
	for entry, refused := range map[string]bool{
		"partition": true, "partition/h=2/*.parquet": true, "chain": true, "iceberg": true, "files": true, "folders": true,
		"hidden": false, "harmless": false, "files/b.parquet": false,
	} {
		for _, in := range []*dataroots.Roots{nil, confined} {
			src := fileSource(filepath.Join(folder, entry))
			list, err := List(t.Context(), src, Options{Roots: in})
			must.OK(t, err)
			if err := CheckNotInLakeTable(src, list, in); (err != nil) != refused {
				t.Errorf("%s (with data roots: %t): got %v, want a refusal: %t", entry, in != nil, err, refused)
			}
		}
	}
}
