package sandboxdir

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestWriteDetector_LimitsSearchTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		folder := must.Get(Open(t.TempDir()))
		defer folder.Close()
		name := strings.Repeat("deep/", 5) + "file"
		must.OK(t, must.Get(folder.Create(name, 0o600)).Close())
		var detector WriteDetector
		search := func(what string, perEntry time.Duration, want string) {
			if got := detector.FindFile(folder, func(string) bool { time.Sleep(perEntry); return false }); got != want {
				t.Errorf("%s found %q, want %q", what, got, want)
			}
		}

		search("a quick search", time.Millisecond, name)
		search("the search after a quick one", time.Millisecond, name)
		search("a slow search", maxSearchTime/2, "")
		search("the search after a slow one", 0, "")
		time.Sleep(searchBackoffFactor * maxSearchTime)
		search("a later search", 0, name)
	})
}
