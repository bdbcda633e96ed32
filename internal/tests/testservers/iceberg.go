package testservers

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/millrace/millrace/internal/tests/harness"
)

// StartIceberg starts Apache Iceberg's REST catalog, without namespaces. Millrace names a table in it as
// iceberg://ADDRESS/NAMESPACE/TABLE, and other clients connect to http://ADDRESS.
//
// New tables get the folder WAREHOUSE/NAMESPACE/TABLE. The warehouse is a path or a URL, and defaults to a
// folder in the server's own folder. The catalog never accesses the warehouse: it keeps each table's metadata
// only in memory.
func StartIceberg(warehouse string) (*Server, error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		return nil, err
	}

	libraries := filepath.Join(cache, "millrace", "servers", "iceberg")
	java, err := exec.LookPath("java")
	if _, missing := os.Stat(filepath.Join(libraries, "IcebergCatalog.class")); err != nil || missing != nil {
		return nil, fmt.Errorf("the Iceberg catalog: %w (run scripts/servers)", ErrNotInstalled)
	}

	ports, err := harness.FreePorts(1)
	if err != nil {
		return nil, err
	}

	folder, err := os.MkdirTemp("", "millrace-iceberg-")
	if err != nil {
		return nil, err
	}

	classes := libraries + string(os.PathListSeparator) + libraries + "/*"
	s := &Server{Address: "127.0.0.1:" + ports[0], folder: folder, newCommand: func() *exec.Cmd {
		return exec.Command(java, "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", classes,
			"IcebergCatalog", ports[0], cmp.Or(warehouse, filepath.Join(folder, "warehouse")))
	}}
	return s, s.Start()
}
