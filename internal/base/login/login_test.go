package login

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestReadServers_AppendsAdvertisedAddresses(t *testing.T) {
	dir := t.TempDir()
	must.Do(os.WriteFile(filepath.Join(dir, ServerFile), []byte("b:1,a:1\n"), 0o600))
	for advertised, want := range map[string]string{
		"":                 "b:1,a:1",
		"c:1\na:1\nc:1":    "b:1,a:1,c:1",
		":1\n::1\n[::1]:1": "b:1,a:1,[::1]:1",
	} {
		must.Do(os.WriteFile(filepath.Join(dir, CoordinatorsFile), []byte(advertised), 0o600))
		if got, err := ReadServers(dir); err != nil || got != want {
			t.Errorf("%q: got %q and the error %v, want %q", advertised, got, err, want)
		}
	}
}
