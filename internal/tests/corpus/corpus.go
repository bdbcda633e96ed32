// Package corpus finds test files that come from other projects' test suites, and so are not in
// this repository. The variable TEST_CORPUS names their folder, as an absolute path.
// Without it their tests skip, and with it a missing file is a failure. The folder contains:
//
//	1brc          the samples of gunnarmorling/1brc
//	csv-spectrum  max-mapper/csv-spectrum
//	parquet       the data of apache/parquet-testing
package corpus

import (
	"os"
	"path/filepath"
	"testing"
)

const corpusEnvVar = "TEST_CORPUS"

// Files returns the paths that match a pattern within the corpus. It skips the test if there is no corpus, and
// fails the test if no path matches.
func Files(t testing.TB, pattern string) []string {
	t.Helper()
	folder := os.Getenv(corpusEnvVar)
	if folder == "" {
		t.Skipf("SKIPPED: %s is not set", corpusEnvVar)
	}

	paths, err := filepath.Glob(filepath.Join(folder, pattern))
	if err != nil {
		t.Fatal(err)
	}
	if len(paths) == 0 {
		t.Fatalf("%s=%s has no %s", corpusEnvVar, folder, pattern)
	}
	return paths
}

// Path returns the path of one file or folder within the corpus. It skips and fails like Files.
func Path(t testing.TB, name string) string {
	t.Helper()
	return Files(t, name)[0]
}
