package ssh

import (
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

// Each test case gives a machine's folder as the list of file names in it. Machines with the same list share one
// folder.
func TestDataRoots_DetectsMismatchedHosts(t *testing.T) {
	for _, c := range []struct{ name, suffix, head, n1, n2, n3, refused string }{
		{"one disk", "", "a", "a", "a", "a", ""},
		{"empty mount point", "", "a", "", "a", "a", "n1"},
		{"stale copy", "", "a", "a .old", "a", "a", "n1"},
		{"new disk", "", "", ".own", "", "", "n1"},
		{"read-only, empty mount point", ":ro", "it's", "", "it's", "it's", "n1"},
		{"read-only, partial copy", ":ro", "a b", "a", "a b", "a b", ""},
		{"read-only copies", ":ro", "a", "a .1", "a .2", "a", ""},
		{"laptop", "", "x", "a", "a", "a", ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			top := t.TempDir()
			folder := func(names string) string { return filepath.Join(top, "disk"+strings.ReplaceAll(names, "'", "")) }
			for _, names := range []string{c.head, c.n1, c.n2, c.n3} {
				for _, name := range append(strings.Fields(names), ".") {
					must.OK(t, os.MkdirAll(filepath.Join(folder(names), name), 0o700))
				}
			}
			var log strings.Builder
			hosts := []Host{{Name: "n1"}, {Name: "n2"}, {Name: "n3"}}
			r := newDataRootChecker(Config{Hosts: hosts, DataRoots: []string{"s3://lake", folder(c.head) + c.suffix}, Logger: slog.New(slog.NewTextHandler(&log, nil))})
			errs := make([]error, len(hosts))
			var checks sync.WaitGroup
			for i, names := range []string{c.n1, c.n2, c.n3} {
				script := ""
				checks.Go(func() {
					errs[i] = r.checkHost(t.Context(), hosts[i], func(setup, word string) (string, error) {
						script += setup + "\n"
						out, err := exec.Command("sh", "-c", script+"echo "+strings.Replace(word, folder(c.head), folder(names), 1)).Output()
						return string(out), err
					})
				})
			}
			checks.Wait()
			for i, host := range hosts {
				refused := errors.Is(errs[i], errDataRootMismatch)
				if refused != (c.refused == host.Name) || log.Len() > 0 {
					t.Errorf("%s: error %v, log: %s", host.Name, errs[i], &log)
				}
			}
		})
	}
}
