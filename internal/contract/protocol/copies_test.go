package protocol

import (
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestIsCopyOfPlannedFile(t *testing.T) {
	file := func(modified int64, ends uint64, compared int64) *workpb.Fragment {
		f := &workpb.Fragment{Path: "/a", SizeBytes: 2, ModifiedUnixNanos: modified}
		if ends != 0 {
			f.Copy = &workpb.ComparedCopy{Ends: ends, ComparedUnixNanos: compared}
		}
		return f
	}
	for name, c := range map[string]struct {
		current *workpb.Fragment
		want    bool
	}{
		"compared again":  {file(1, 7, 20), true},
		"not compared":    {file(1, 0, 0), true},
		"another host":    {file(2, 7, 20), true},
		"other content":   {file(2, 8, 20), false},
		"unknown content": {file(2, 0, 0), false},
		"modified later":  {file(11, 7, 20), false},
	} {
		if got := IsCopyOfPlannedFile(file(1, 7, 10), c.current); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
