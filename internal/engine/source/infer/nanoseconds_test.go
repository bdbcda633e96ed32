package infer

import (
	"testing"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestNanoseconds_ContinuedJobKeepsItsReading(t *testing.T) {
	for refuses, want := range map[bool]string{false: "TIMESTAMP", true: "TIMESTAMP_NS"} {
		earlier := &workpb.Plan{Columns: []*workpb.Column{{Name: "t", Type: "TIMESTAMP", Guessed: true, RefusesNanoseconds: refuses}}}
		for _, r := range []Request{{LastRunSchema: earlier}, {PreviousPlan: earlier}} {
			c := &workpb.Column{Name: "t", Type: "TIMESTAMP_NS", Guessed: true}
			in := &Input{
				Request: r, plan: &workpb.Plan{Columns: []*workpb.Column{c}},
				detectedColumns: map[*workpb.Column]*textreader.Column{c: {HasNanoseconds: true}},
			}
			in.protectNanoseconds()
			if c.GetType() != want || c.GetRefusesNanoseconds() != refuses {
				t.Errorf("after %v, got %v, want the type %s", earlier, c, want)
			}
		}
	}
}
