package attempt

import (
	"strings"
	"testing"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An outcome must be encodable, even if program output or file names contain arbitrary bytes. An outcome that
// can't be encoded would break every session that tried to send it.
func TestProgress_IsEncodableWithInvalidUTF8(t *testing.T) {
	odd := strings.Repeat("x\xff", 40<<10)
	var live ProgressTracker
	live.setStatus(strings.Repeat("é", 200)[1:])
	live.addToCustomCounter(odd, 1)
	live.countBadRecord(format.BadRecordToProto(&processor.BadRecord{File: odd, Record: []byte(odd), Reason: odd}), &workpb.Lease{DeadLetterBudget: 9}, false)
	for _, m := range []proto.Message{live.Snapshot(nil), live.fillCounters(nil), live.skippedRecordsSummary()} {
		if _, err := proto.Marshal(m); err != nil {
			t.Errorf("%T: %v", m, err)
		}
	}
	if status := live.Snapshot(nil).GetStatus(); len(status) > protocol.MaxProgressTextBytes || !utf8.ValidString(status) {
		t.Errorf("the status is %q", status)
	}
}

func TestProgress_LimitsCustomCounters(t *testing.T) {
	var live ProgressTracker
	for i := range 300 {
		live.addToCustomCounter(strings.Repeat("n", i), 1)
	}
	custom := live.fillCounters(nil).GetCustom()
	if len(custom) > protocol.MaxCounters {
		t.Errorf("%d counters", len(custom))
	}
	for name := range custom {
		if len(name) > protocol.MaxCounterNameBytes {
			t.Errorf("a name of %d bytes", len(name))
		}
	}
}

func TestPlanLease_RejectsUnsendablePlan(t *testing.T) {
	if err := checkPlanIsSendable(&workpb.Plan{Fragments: []*workpb.Fragment{{Path: "/data/ö.csv"}}}); err != nil {
		t.Error(err)
	}
	large := &workpb.Plan{Fragments: make([]*workpb.Fragment, 70)}
	for i := range large.Fragments {
		large.Fragments[i] = &workpb.Fragment{Path: strings.Repeat("p", 1<<20)}
	}
	for want, plan := range map[string]*workpb.Plan{
		"not UTF-8": {Columns: []*workpb.Column{{Name: "\xff"}}},
		"too large": large,
	} {
		if err := checkPlanIsSendable(plan); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("checkPlanIsSendable = %v; want %s in it", err, want)
		}
	}
}
