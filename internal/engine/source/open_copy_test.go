package source

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/engine/source/fileid"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestOpenIfUnchanged_AcceptsOnlyUnchangedCopies(t *testing.T) {
	half := strings.Repeat("a\n", 50_000)
	planned := half + "b\n" + half
	ends := must.Get(fileid.ComputeFingerprint(strings.NewReader(planned), int64(len(planned)), false)).GetEnds()
	comparedAt := time.Now().Add(-time.Hour)
	compared := &workpb.ComparedCopy{Ends: ends, ComparedUnixNanos: comparedAt.UnixNano()}

	for _, c := range []struct {
		name, text string
		age        time.Duration // before the comparison
		compared   *workpb.ComparedCopy
		isAccepted bool
	}{
		{"copy", planned, time.Minute, compared, true},
		{"not compared", planned, time.Minute, nil, false},
		{"replaced by an older file", half + half + "b\n", time.Minute, compared, false},
		{"edited in the middle", half + "c\n" + half, -time.Minute, compared, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "a.txt")
			must.OK(t, os.WriteFile(path, []byte(c.text), 0o600))
			must.OK(t, os.Chtimes(path, time.Time{}, comparedAt.Add(-c.age)))
			for _, section := range []*workpb.Section{nil, {Ends: ends, Prefix: true}} {
				f := &workpb.Fragment{Path: path, SizeBytes: int64(len(planned)), ModifiedUnixNanos: 1, Section: section, Copy: c.compared}
				file, err := openIfUnchanged(t.Context(), f, Options{})
				if err == nil {
					file.Close()
				}
				if c.isAccepted != (err == nil) || err != nil && !strings.Contains(err.Error(), "has changed since it was planned") {
					t.Errorf("with the section %v, the error is %v", section, err)
				}
			}
		})
	}
}
